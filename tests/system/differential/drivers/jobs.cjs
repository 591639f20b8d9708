// Runs jobs through BullMQ, or shares one ioredis connection among many callers. Any error that
// reaches the application ends the process. See ../outages.py.
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const { URL, JOBS, DONE } = process.env;
const numbers = [...Array(Number(JOBS)).keys()];
// Work slowly until the other applications have started too.
const pace = (ms) => sleep(fs.existsSync(`${DONE}.go`) ? ms : 5 * ms);
const ignoreDisconnects = (error) => {
  if (error.name === "ReplyError" && !error.message.startsWith("LOADING")) throw error;
};

async function bullmq() {
  const connection = { url: URL };
  const queue = new Queue("jobs", { connection }).on("error", ignoreDisconnects);
  await queue.addBulk(numbers.map((number) => ({ name: "work", data: number })));
  const work = async (job) => {
    await pace(200);
    fs.appendFileSync(DONE, `${job.data}\n`);
  };
  new Worker("jobs", work, { connection, concurrency: 5 }).on("error", ignoreDisconnects);
}

async function ioredis() {
  const client = new Redis(URL).on("error", ignoreDisconnects);
  const calls = [];
  for (const number of numbers) {
    calls.push(client.rpush("numbers", number));
    await pace(100);
  }
  await Promise.all(calls);
  fs.writeFileSync(DONE, "all");
}

({ bullmq, ioredis })[process.argv[2]]();
