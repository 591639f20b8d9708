// Locks and rate limits of Node libraries while a replica is killed.
//
// Usage: locks.js HOST:PORT [HOST:PORT ...], with replicas of the same cluster. Prints "half" when
// half of the work is done and "ok" at the end. Exits with code 77 if a module is missing.

const assert = require('assert');

let Redis, Redlock, RateLimiterRedis;
try {
  Redis = require('ioredis');
  Redlock = require('redlock').default;
  ({ RateLimiterRedis } = require('rate-limiter-flexible'));
} catch (error) {
  process.exit(77);
}

const SECTIONS = 10;
const clients = process.argv.slice(2).map((address) => {
  const [host, port] = address.split(':');
  const retryStrategy = () => 50;
  const client = new Redis({ host, port: Number(port), commandTimeout: 2000, retryStrategy });
  // Each command reports its own failure.
  client.on('error', () => {});
  return client;
});

const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

// Retries an action on the next replica until one replies.
async function repeat(first, action) {
  for (let attempt = 0; ; attempt++) {
    try {
      return await action(clients[(first + attempt) % clients.length]);
    } catch (error) {
      if (attempt > 300) throw error;
      await pause(20);
    }
  }
}

let done = 0;

// Adds to a counter in two steps, which only the lock makes atomic.
async function addUnderLock(number) {
  const redlock = new Redlock([clients[number]], { retryCount: 0 });
  for (let section = 0; section < SECTIONS; ) {
    let lock;
    try {
      lock = await redlock.acquire(['lock'], 10000);
    } catch (error) {
      await pause(10);
      continue;
    }
    const value = Number(await repeat(number, (client) => client.get('sum')));
    await repeat(number, (client) => client.set('sum', value + 1));
    section++;
    if (++done === (SECTIONS * clients.length) / 2) console.log('half');
    // If this fails, the lock expires.
    await lock.release().catch(() => {});
  }
}

async function main() {
  await repeat(0, (client) => client.set('sum', 0));
  await Promise.all(clients.map((_, number) => addUnderLock(number)));
  const total = Number(await repeat(0, (client) => client.get('sum')));
  assert.strictEqual(total, SECTIONS * clients.length);

  let allowed = 0;
  for (const storeClient of clients) {
    const limiter = new RateLimiterRedis({ storeClient, points: 4, duration: 3600 });
    for (let request = 0; request < 2; request++) {
      await limiter.consume('user').then(() => allowed++, (reason) => {
        if (reason instanceof Error) throw reason;
      });
    }
  }
  assert.strictEqual(allowed, 4);
  console.log('ok');
  clients.forEach((client) => client.disconnect());
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
