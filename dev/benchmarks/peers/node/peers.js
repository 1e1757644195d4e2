// The Node worker: redlock with ioredis. See docs/benchmarks.md.
const readline = require('node:readline');
const { Redis } = require('ioredis');
const Redlock = require('redlock');

const number = (name) => Number(process.env[name]);
const now = () => Number(process.hrtime.bigint());
const pause = (millis) => new Promise((resolve) => setTimeout(resolve, millis));
const printJson = (what) => console.log(JSON.stringify(what));
const lines = readline.createInterface({ input: process.stdin });
const wait = () => new Promise((resolve) => lines.once('line', resolve).once('close', resolve));

const poll = number('POLL');
const ttl = number('TTL');
const options = poll > 0 ? { retryCount: 1_000_000, retryDelay: poll, retryJitter: 0 } : {};
const redlock = new Redlock([new Redis(number('PORT'), '127.0.0.1')], options);

async function acquire(key) {
  for (;;) {
    try {
      return await redlock.lock(key, ttl);
    } catch (error) {
      // The library gave up.
      if (!(error instanceof Redlock.LockError)) throw error;
    }
  }
}

async function work(key, deadline, hold, away) {
  const task = { times: [], holds: [] };
  for (;;) {
    const start = now();
    if (start >= deadline) return task;
    const lock = await acquire(key);
    const granted = now();
    if (hold > 0) await pause(hold);
    const releasing = now();
    await lock.unlock();
    const end = now();
    // A long wait counts even if it ends late.
    if (hold > 0) task.holds.push([start, granted, releasing]);
    if (end > deadline) return task;
    task.times.push(end - start);
    if (away > 0) await pause(Math.random() * 2 * away);
  }
}

function run(seconds, alone) {
  const deadline = now() + seconds * 1e9;
  const key = (n) => (alone || number('SHARED') === 0 ? `own ${process.pid} ${n}` : 'shared');
  const pauses = alone ? [0, 0] : [number('HOLD'), number('AWAY')];
  return Promise.all(Array.from({ length: number('TASKS') }, (_, n) => work(key(n), deadline, ...pauses)));
}

// Acquires TASKS locks, prints when each was granted, and holds them until the process is killed.
async function crash() {
  await (await acquire(`warm ${process.pid}`)).unlock();
  printJson('ready');
  await wait();
  const take = async (n) => {
    await pause(n * 23);
    await acquire(`crash ${n}`);
    return now();
  };
  printJson(await Promise.all(Array.from({ length: number('TASKS') }, (_, n) => take(n))));
  await wait();
}

async function load() {
  await run(number('WARM'), true);
  await run(number('SHARED'), false);
  printJson('ready');
  await wait();
  const done = await run(number('SECONDS'), false);
  const times = Float64Array.from(done.flatMap((task) => task.times)).sort();
  const at = (share) => (times.length === 0 ? 0 : times[Math.floor(times.length * share)] / 1e3);
  printJson({
    pairs: done.map((task) => task.times.length),
    p50_us: at(0.5),
    p99_us: at(0.99),
    holds: done.flatMap((task) => task.holds),
  });
  await wait();
}

(process.env.MODE === 'crash' ? crash() : load()).then(() => process.exit(0));
