//! Today's scripts do exactly what those of 0.1.5 did, which are in `76db978/`.
//!
//! Each version has a database of its own, and gets the same random calls by the same clock: see `recorder.lua`. Both
//! must give the same reply and run the same commands, byte for byte. So values, expiries and notifications are equal.
//!
//! `TENURE_SEED` selects other calls, and `TENURE_CASES` is the number of histories.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis::{Connection, ToRedisArgs};
use tenure::internals::redis_commit::{COMMIT, RESOLVE};
use tenure::internals::redis_script::LOCK;
use tenure::record::Micros;

use super::{replace_once, with_small_crowds};

mod history;

use history::History;

macro_rules! released {
    ($($name:literal),*) => { concat!($(include_str!(concat!("76db978/", $name, ".lua"))),*) };
}

const OLD_LOCK: &str = concat!(
    "local function apply(KEYS, ARGV) ",
    released!("alone", "record", "crowd", "legacy", "lock"),
    "end\n",
    released!("joined")
);
const OLD_COMMIT: &str = released!("record", "crowd", "legacy", "commit");
const FIRST_RELEASE: &str = include_str!("../../../redis/released/2261b23.lua");
const PLAIN_COMMAND: &str = "return redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2))";

/// In the year 2096.
const START: Micros = 4_000_000_000_000_000;

/// A run proves little unless each of these occurs in a reply.
const RARE_REPLIES: [&str; 16] = [
    "[deadlock",
    "[full",
    "[limit",
    "[owner limit",
    "[released",
    "TRYAGAIN",
    "READONLY",
    "(in the script)",
    "string B",
    "string C",
    "string L",
    "string N",
    "string P",
    "string T",
    "string W",
    "string X",
];

#[test]
fn the_scripts_reply_store_and_publish_the_same_as_those_of_0_1_5() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seed = number("TENURE_SEED").unwrap_or(0);
    let cases = number("TENURE_CASES").unwrap_or(200);
    println!("TENURE_SEED={seed} TENURE_CASES={cases}");

    let redis = testkit::Redis::start();
    let mut server = redis::Client::open(redis.url()).unwrap().get_connection().unwrap();
    let scripts = Scripts::load(&mut server);
    let mut oracle = Oracle { server, rng: StdRng::seed_from_u64(seed), now: START, unseen: RARE_REPLIES.into() };
    for _ in 0..cases {
        History::draw(&mut oracle, &scripts).play();
        redis::cmd("FLUSHALL").exec(&mut oracle.server).unwrap();
    }

    assert!(seed != 0 || cases < 200 || oracle.unseen.is_empty(), "too tame: never saw {:?}", oracle.unseen);
}

/// The hashes of scripts that each compare an old version with a new one.
struct Scripts {
    lock: String,
    commit: String,
    /// With crowds from 3 entries on, and at most 12 requests.
    small_lock: String,
    small_commit: String,
    resolve: String,
    first_release: String,
    plain_command: String,
}

impl Scripts {
    fn load(server: &mut Connection) -> Self {
        let mut load = |old: &str, new: &str| -> String {
            let old = format!("local function old_script(redis) {old}\nend\n");
            let new = format!("local function new_script(redis) {new}\nend\n");
            let source = [&old, &new, include_str!("recorder.lua")].concat().replace("#!lua", "--");
            redis::cmd("SCRIPT").arg("LOAD").arg(source).query(server).unwrap()
        };

        let old_small = replace_once(&with_small_crowds(OLD_LOCK), ">= 10000 ", ">= 12 ");
        let new_small = replace_once(&with_small_crowds(&LOCK.source), "REQUESTS = 10000\n", "REQUESTS = 12\n");
        Self {
            lock: load(OLD_LOCK, &LOCK.source),
            commit: load(OLD_COMMIT, &COMMIT.source),
            small_lock: load(&old_small, &new_small),
            small_commit: load(&with_small_crowds(OLD_COMMIT), &with_small_crowds(&COMMIT.source)),
            resolve: load(released!("resolve"), &RESOLVE.source),
            first_release: load(FIRST_RELEASE, FIRST_RELEASE),
            plain_command: load(PLAIN_COMMAND, PLAIN_COMMAND),
        }
    }
}

struct Oracle {
    server: Connection,
    rng: StdRng,
    now: Micros,
    unseen: Vec<&'static str>,
}

impl Oracle {
    /// Calls both versions, asserts that they do the same, and returns their reply.
    fn compare(&mut self, script: &str, keys: &[&str], args: impl ToRedisArgs) -> String {
        let call = redis::cmd("EVALSHA").arg(script).arg(keys.len()).arg(keys).arg(args).arg(self.now).take();
        let reply: Vec<u8> = call.query(&mut self.server).unwrap();
        assert!(!reply.starts_with(b"DIFFERENT"), "{keys:?} at {}: {}", self.now, reply.escape_ascii());

        let reply = String::from_utf8_lossy(&reply).into_owned();
        self.unseen.retain(|rare| !reply.contains(rare));
        reply
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    fn below(&mut self, end: u64) -> u64 {
        self.rng.random_range(0..end)
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}
