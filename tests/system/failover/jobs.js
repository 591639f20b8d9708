// A BullMQ producer and worker that connect through Sentinel.
// Usage: jobs.js PORT HOST ...
// Prints "acknowledged JOB" and "ran JOB", and exits when the queue is empty.

const { Queue, Worker } = require("bullmq");
const { setTimeout: sleep } = require("node:timers/promises");

// Jobs arrive faster than they run, so some are waiting when the partition begins.
const JOBS = 200;
const INTERVAL_MS = 50;
const WORK_MS = 100;
const TIMEOUT_MS = 120_000;

const [port, ...hosts] = process.argv.slice(2);
const connection = {
  name: "mymaster",
  sentinels: hosts.map((host) => ({ host, port: Number(port) })),
  failoverDetector: true,
};

async function main() {
  // Errors are expected during the partition. A job whose worker has lost it runs again soon.
  const queue = new Queue("jobs", { connection }).on("error", () => {});
  const options = { connection, lockDuration: 8000, stalledInterval: 1000, runRetryDelay: 500 };
  const work = (job) => sleep(WORK_MS).then(() => console.log("ran", job.id));
  new Worker("jobs", work, options).on("error", () => {});
  await queue.waitUntilReady();

  // The ID lets the queue recognize a job that the client sends again.
  const additions = [];
  for (let number = 0; number < JOBS; number++) {
    const added = queue.add("job", {}, { jobId: `job${number}` });
    additions.push(added.then((job) => console.log("acknowledged", job.id)).catch(() => {}));
    await sleep(INTERVAL_MS);
  }
  await Promise.all(additions);

  while (await queue.getJobCountByTypes("wait", "active").catch(() => 1)) {
    await sleep(200);
  }
  process.exit(0);
}

setTimeout(() => process.exit(1), TIMEOUT_MS);
main();
