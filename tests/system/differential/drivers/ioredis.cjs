// Driver for ioredis. See ../clients.py for the protocol.
const readline = require("node:readline");
const Redis = require("ioredis");

const { port, sentinels, sentinelLogin, user, password } = JSON.parse(process.argv[2]);
const host = "127.0.0.1";
const options = {
  username: user,
  password,
  ...(sentinels.length
    ? { name: "mymaster", sentinels: sentinels.map((port) => ({ host, port })) }
    : { host, port }),
  ...(sentinelLogin && { sentinelUsername: user, sentinelPassword: password }),
};

// ioredis has no pool, so applications open a connection per worker.
const connections = [];
const connection = (index) => (connections[index] ??= new Redis(options).on("error", () => {}));

async function execute({ mode, commands }) {
  if (mode === "parallel") {
    return Promise.all(commands.map((command, index) => connection(index).call(...command)));
  }
  const client = connection(0);
  if (mode === "serial") {
    const replies = [];
    for (const command of commands) replies.push(await client.call(...command));
    return replies;
  }
  const batch = mode === "transaction" ? client.multi() : client.pipeline();
  for (const command of commands) batch.call(...command);
  return (await batch.exec()).map(([error, reply]) => {
    if (error) throw error;
    return reply;
  });
}

readline
  .createInterface({ input: process.stdin })
  .on("line", async (line) => {
    try {
      console.log(JSON.stringify({ replies: await execute(JSON.parse(line)) }));
    } catch (error) {
      console.log(JSON.stringify({ error: error.message }));
    }
  })
  .on("close", () => process.exit());
