// The Node worker: redlock with ioredis. ../README.md describes its input and output.
const readline = require('node:readline');
const { setTimeout: pause } = require('node:timers/promises');
const { Redis } = require('ioredis');
const Redlock = require('redlock');

const now = () => Number(process.hrtime.bigint());

function open(settings) {
  const options = settings.poll_ms > 0 ? { retryCount: 1_000_000, retryDelay: settings.poll_ms, retryJitter: 0 } : {};
  return new Redlock([new Redis(settings.port, '127.0.0.1')], options);
}

async function acquire(client, key, order) {
  for (;;) {
    try {
      return await client.lock(key, order.client.ttl_ms);
    } catch (error) {
      // The library gave up.
      if (!(error instanceof Redlock.LockError)) throw error;
    }
  }
}

async function cycle(client, key, order, deadline) {
  const holds = [];
  for (let locks = 0; ; locks++) {
    const asked = now();
    const lock = await acquire(client, key, order);
    if (order.hold_ms > 0) {
      const granted = now();
      await pause(order.hold_ms);
      holds.push({ asked, granted, releasing: now() });
    }
    await lock.unlock();
    if (now() > deadline) return { locks, holds };
    if (order.away_ms > 0) await pause(Math.random() * 2 * order.away_ms);
  }
}

async function run(client, order) {
  if (order.keep) {
    return { granted: await Promise.all(order.keys.map((key) => acquire(client, key, order).then(now))) };
  }
  const deadline = now() + order.run_ms * 1e6;
  return { tasks: await Promise.all(order.keys.map((key) => cycle(client, key, order, deadline))) };
}

async function main() {
  const clients = {};
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const order = JSON.parse(line);
    const settings = JSON.stringify(order.client);
    clients[settings] ??= open(order.client);
    console.log(JSON.stringify(await run(clients[settings], order)));
  }
  process.exit(0);
}

main();
