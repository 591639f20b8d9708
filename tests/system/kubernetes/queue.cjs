// A BullMQ producer and worker with the settings from docs/server/queues.md. Prints a line for
// each job that was acknowledged (`added ID MILLISECONDS`), and for each job that ran (`done ID`).
const fs = require("fs");
const Redis = require("ioredis");
const { Queue, Worker } = require("bullmq");

const { SENTINEL: host, PASSWORD: password, CA: ca } = process.env;
const connection = new Redis({
  name: "mymaster",
  sentinels: [{ host, port: 6379 }], updateSentinels: false,
  username: "app", password, sentinelUsername: "app", sentinelPassword: password,
  tls: { ca }, sentinelTLS: { ca }, enableTLSForSentinelMode: true,
  connectTimeout: 2000, sentinelCommandTimeout: 1000, socketTimeout: 15000,
  maxRetriesPerRequest: null,
});
const print = (...words) => fs.writeSync(1, words.join(" ") + "\n");
const report = (error) => print("error", Date.now(), error.message);
connection.on("error", report);

const queue = new Queue("jobs", { connection }).on("error", report);
new Worker("jobs", async (job) => void print("done", job.data.id), { connection, concurrency: 4 })
  .on("error", report);

(async () => {
  for (let id = 0; id < 100000; id++) {
    await queue.add("job", { id }, { jobId: `job${id}` })
      .then(() => print("added", id, Date.now()), report);
    await new Promise((resume) => setTimeout(resume, 50));
  }
})();
