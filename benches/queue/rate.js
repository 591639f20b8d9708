// Measures jobs per second through one BullMQ queue.
// Usage: node rate.js ROUNDS PORT ...
//
// Each round measures every server once. One worker runs empty jobs while the backlog stays above
// 100,000. The script prints the rates for each round, and each server's median ratio to the first
// server. It leaves the `bull:rate:*` keys behind, and a later run reuses them.

const { Queue, Worker } = require("bullmq");

const BACKLOG = 100_000;
const JOBS = 10_000;
const CONCURRENCY = 50;

async function fill(connection) {
  const queue = new Queue("rate", { connection });
  const jobs = Array.from({ length: 1000 }, (_, number) => ({ name: "job", data: { number } }));
  while ((await queue.getWaitingCount()) < BACKLOG + JOBS) {
    await queue.addBulk(jobs);
  }
  await queue.close();
}

async function measure(connection) {
  const options = { connection, concurrency: CONCURRENCY, autorun: false };
  const worker = new Worker("rate", async () => {}, options);
  await worker.waitUntilReady();

  const started = performance.now();
  await new Promise((resolve, reject) => {
    let completed = 0;
    worker.on("completed", () => ++completed === JOBS && resolve()).on("error", reject);
    worker.run();
  });
  const seconds = (performance.now() - started) / 1000;
  await worker.close();
  return JOBS / seconds;
}

async function main() {
  const [rounds, ...ports] = process.argv.slice(2).map(Number);
  if (!(rounds >= 1) || ports.length === 0) {
    console.error("usage: node rate.js ROUNDS PORT ...");
    process.exit(2);
  }

  const ratios = ports.map(() => []);
  // Round 0 lets Node compile the worker.
  for (let round = 0; round <= rounds; round++) {
    const rates = [];
    for (const port of ports) {
      const connection = { host: "127.0.0.1", port };
      await fill(connection);
      rates.push(await measure(connection));
    }
    if (round > 0) {
      console.log(`jobs per second: ${rates.map(Math.round).join(" ")}`);
      rates.forEach((rate, index) => ratios[index].push(rate / rates[0]));
    }
  }

  for (let index = 1; index < ports.length; index++) {
    const sorted = ratios[index].sort((a, b) => a - b).map((ratio) => ratio.toFixed(2));
    console.log(`port ${ports[index]}: ${sorted[rounds >> 1]} (${sorted[0]} to ${sorted.at(-1)})`);
  }
}

main();
