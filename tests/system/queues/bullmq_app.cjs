// The BullMQ application. `processes.py` describes its verbs.
const { randomBytes } = require("node:crypto");
const { once } = require("node:events");
const { appendFileSync } = require("node:fs");
const { Queue, Worker } = require("bullmq");

const connection = { host: "127.0.0.1", port: Number(process.env.QUEUE_PORT) };
const openQueue = () => new Queue("jobs", { connection }).on("error", console.error);
const startWorker = (job) => new Worker("jobs", job, { connection }).on("error", console.error);

async function send(queue, size, options) {
  // The default ID of the first job is "1", which the cloning could not tell from other data.
  const jobId = `j${randomBytes(6).toString("hex")}`;
  await queue.add("job", { argument: "x".repeat(size) }, { jobId, ...options });
  console.log(jobId);
}

async function timed(name, call) {
  const start = Date.now();
  await call();
  console.log(`${name} ${((Date.now() - start) / 1000).toFixed(1)} s`);
}

const verbs = {
  version: async () => console.log(require("bullmq/package.json").version),

  async add(...sizes) {
    const queue = openQueue();
    for (const size of sizes) await send(queue, size);
  },

  add_delayed: () => send(openQueue(), 0, { delay: 1000 }),

  async add_failed() {
    await send(openQueue(), 0);
    // A million copies of a stack trace would be more than the default `maxmemory` of a laptop.
    Error.stackTraceLimit = 0;
    const worker = startWorker(async () => {
      throw new Error("this job always fails");
    });
    await once(worker, "failed");
    await worker.close();
  },

  purge: () => timed("drain()", () => openQueue().drain()),

  clean: () => timed("clean(0, 0, failed)", () => openQueue().clean(0, 0, "failed")),

  async work() {
    const worker = startWorker(async (job) => {
      appendFileSync(process.env.LEDGER, `${job.id} ${job.data.argument.length}\n`);
    });
    await once(process, "SIGINT");
    await worker.close();
  },
};

const [verb, ...numbers] = process.argv.slice(2);
verbs[verb](...numbers.map(Number)).then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
