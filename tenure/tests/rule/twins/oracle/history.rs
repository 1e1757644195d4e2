//! Draws the calls for one lock. Times are mostly round, so that entries often expire at the very time of a call.

use redis::ToRedisArgs;
use tenure::record::Permits;

use super::{Oracle, START, Scripts};

const ALL: u64 = Permits::ALL as u64;
const CLOCKS: [&str; 2] = ["tenure:clock", "tenure:clock2"];
const MEMBERS: &str = "tenure:{%01tenure/members}";
const YEAR_IN_MILLIS: u64 = 365 * 24 * 3_600_000;

/// The steps of commits, without their keys. The last one passes the script's checks, and then fails.
const STEPS: [&str; 15] = [
    "EXPECT 0",
    "EXPECT 1 7",
    "SET 1 7",
    "SET 1 text",
    "DEL 0",
    "INCRBY 1 1",
    "INCRBY 1 9223372036854775807",
    "HSET 2 a b",
    "HDEL 1 a",
    "LPUSH 1 a",
    "RPUSH 1 a",
    "SADD 1 a",
    "SREM 1 a",
    "PEXPIRE 1 5",
    "ZADD 2 text a",
];

#[derive(Clone, Copy)]
struct Request {
    id: u64,
    fence: u64,
}

impl Request {
    fn id_text(self) -> String {
        format!("t:{:032x}", self.id)
    }

    fn fence_text(self) -> String {
        format!("{}-{}", self.fence / 1_000, self.fence % 1_000)
    }
}

pub(super) struct History<'a> {
    oracle: &'a mut Oracle,
    scripts: &'a Scripts,
    lock: &'static str,
    has_small_crowds: bool,
    ids: u64,
    limit: u64,
    /// In milliseconds, as is `retention`.
    ttl: u64,
    retention: u64,
    percent_owned: u64,
    percent_exclusive: u64,
    last_granted: Request,
}

impl<'a> History<'a> {
    pub(super) fn draw(oracle: &'a mut Oracle, scripts: &'a Scripts) -> Self {
        oracle.now = START;
        Self {
            lock: oracle.pick(&["tenure:{a}", "on Redis 6", "denied"]),
            has_small_crowds: oracle.percent(70),
            ids: oracle.pick(&[1, 2, 2, 3, 5, 8, 12, 50]),
            limit: oracle.pick(&[ALL, ALL, ALL, 3]),
            ttl: oracle.pick(&[4, 20, 1_000]),
            retention: oracle.pick(&[0, 0, 10]),
            percent_owned: oracle.pick(&[0, 0, 40, 90]),
            percent_exclusive: oracle.pick(&[10, 40, 100]),
            last_granted: Request { id: 0, fence: START },
            oracle,
            scripts,
        }
    }

    pub(super) fn play(&mut self) {
        match self.oracle.below(12) {
            0..2 => self.acquire_as_first_release(),
            2 => self.join_members_of_first_release(),
            3..5 => self.take_free(),
            5 => self.store_foreign_value(),
            6 => self.upgrade_as_two_owners(),
            7 => self.release_at_grant(),
            8 => self.hold_alone(),
            _ => {}
        }

        for _ in 0..12 + 2 * self.ids {
            match self.oracle.below(100) {
                0 => self.oracle.now -= 5_000,
                1 => self.oracle.now += self.oracle.below(1_000),
                2 => self.oracle.now += self.ttl * 1_000,
                3..50 => self.oracle.now += 1_000,
                _ => {}
            }
            match self.oracle.below(100) {
                0..52 => self.acquire(),
                52..64 => self.renew(),
                64..80 => self.release(),
                80..86 => self.joined(),
                86..89 => self.take_free(),
                _ => self.commit(),
            }
        }
    }

    /// Its fence is none, the last known one, one at or beyond a limit of the rule, or the last of a millisecond.
    fn request(&mut self) -> Request {
        let Request { mut id, fence: last } = self.last_granted;
        if self.oracle.percent(70) {
            id = self.oracle.below(self.ids);
        }
        let now = self.oracle.now;
        let unusual =
            [last - 1, last + 1, last + 1_000_000, last + 1_000_001, now + 2_999, now + YEAR_IN_MILLIS * 1_000];
        let unusual = self.oracle.pick(&unusual);
        Request { id, fence: self.oracle.pick(&[0, 0, last, unusual]) }
    }

    fn likely_holder(&mut self) -> Request {
        if self.oracle.percent(50) { self.last_granted } else { self.request() }
    }

    fn span(&mut self) -> u64 {
        self.ttl * self.oracle.pick(&[1, 2, 4, 4]) / 4
    }

    fn permits(&mut self) -> u64 {
        if self.oracle.percent(self.percent_exclusive) { self.limit } else { self.oracle.pick(&[1, 1, 2]) }
    }

    fn owner(&mut self) -> &'static str {
        if self.oracle.percent(self.percent_owned) { self.oracle.pick(&["oann", "obob"]) } else { "" }
    }

    fn command(&mut self, key: &str, args: impl ToRedisArgs) {
        self.oracle.compare(&self.scripts.plain_command, &[key], args);
    }

    fn call(&mut self, locks: &[&str], args: impl ToRedisArgs) -> String {
        let clocks = self.oracle.pick(&[CLOCKS, [CLOCKS[1], CLOCKS[0]]]);
        let clock_count = if self.oracle.percent(6) { 0 } else { self.oracle.pick(&[1, 1, 2]) };
        let script = if self.has_small_crowds { &self.scripts.small_lock } else { &self.scripts.lock };
        self.oracle.compare(script, &[locks, &clocks[..clock_count]].concat(), args)
    }

    fn apply(&mut self, op: &str, request: Request, args: impl ToRedisArgs) {
        let whole = self.oracle.percent(4).then_some("whole");
        let reply = self.call(&[self.lock], (op, request.id_text(), request.fence_text(), args, whole));
        if let Some(numbers) = reply.strip_prefix("table [held ") {
            let fence: u64 = numbers.split(' ').next().unwrap().parse().unwrap();
            self.last_granted = Request { id: request.id, fence: fence.max(1) };
        }
    }

    fn acquire(&mut self) {
        let request = self.request();
        let ttl = self.span();
        let inbox = self.oracle.pick(&["one", "one", "two", "two", "", "a b"]);
        let meta = "m".repeat(if self.oracle.percent(10) { 600 } else { 3 });
        let queue_ttl = if self.oracle.percent(15) { 0 } else { self.span() };
        let limit = if self.oracle.percent(3) { 2 } else { self.limit };
        let permits = self.permits().min(limit);
        let owner = self.owner();
        let owner_limit = self.oracle.pick(&[0, 2, 30, 30, 30, 30]);
        let retention = if self.oracle.percent(6) { 7 } else { self.retention };
        self.apply("acquire", request, (ttl, inbox, meta, queue_ttl, permits, limit, owner, owner_limit, retention));
    }

    /// Two owners read, and then ask to write, which is a deadlock.
    fn upgrade_as_two_owners(&mut self) {
        self.percent_owned = 90;
        for (id, owner, permits) in [(0, "oann", 1), (1, "obob", 1), (2, "oann", self.limit), (3, "obob", self.limit)] {
            let args = (self.ttl, "one", "", self.ttl, permits, self.limit, owner, 30, self.retention);
            self.apply("acquire", Request { id, fence: 0 }, args);
        }
    }

    fn acquire_mutex(&mut self, id: u64, ttl: u64) {
        self.apply("acquire", Request { id, fence: 0 }, (ttl, "one", "", self.ttl, ALL, ALL, "", 30, 0));
    }

    /// The first waiter is granted the lock and releases it in one call, which leaves a gap among a crowd's new slots.
    fn release_at_grant(&mut self) {
        self.limit = ALL;
        for id in 0..5 {
            self.acquire_mutex(id, 1);
        }
        self.oracle.now += 2_000;
        self.commit();
        self.apply("release", Request { id: 1, fence: 0 }, 0);
    }

    fn hold_alone(&mut self) {
        self.acquire_mutex(0, 2);
        self.joined();
    }

    fn renew(&mut self) {
        let request = self.request();
        let ttl = self.span();
        self.apply("renew", request, ttl);
    }

    fn release(&mut self) {
        let request = self.request();
        let tombstone = if self.oracle.percent(15) { self.span() } else { 0 };
        self.apply("release", request, tombstone);
    }

    fn joined(&mut self) {
        let mut locks = Vec::new();
        let mut heads = Vec::new();
        let mut ttls = Vec::new();
        for _ in 0..2 {
            locks.push(self.oracle.pick(&[self.lock, self.lock, self.lock, "missing"]));
            let request = self.likely_holder();
            if self.oracle.percent(40) {
                heads.push(format!("{} ", request.id_text()));
            } else {
                heads.push(format!("{} {} ", request.id_text(), request.fence_text()));
                ttls.push(self.span());
            }
        }

        if self.oracle.percent(5) {
            let value = format!("{} 9 one meta", self.last_granted.id_text());
            self.command("new", ("SET", value, "PX", 9));
            self.command("new", ("RENAME", "on a replica"));
            locks[1] = "on a replica";
        }
        self.call(&locks, ("joined", locks.len(), heads, ttls));
    }

    fn take_free(&mut self) {
        self.last_granted.id = self.request().id;
        let value = format!("{} {} one meta", self.last_granted.id_text(), self.ttl);
        self.command(self.lock, ("SET", value, "PX", self.ttl, "NX"));
        self.commit();
    }

    /// Stores the lock of another library, a key of another type, or a damaged record.
    fn store_foreign_value(&mut self) {
        let damaged = b"t=\x86\xa1a\x01\xa1b\x01\xa1c\x01\xa1d\x01\xa1e\x01\xa1f\x01";
        let value = self.oracle.pick::<&[u8]>(&[b"another library", b"tenure2", b"t=\x86\xa5fen", damaged]);
        let command = self.oracle.pick::<&[&str]>(&[&["SET"], &["SET"], &["SET"], &["RPUSH"], &["HSET", "h"]]);
        self.command(self.lock, (command, value));
        self.command(self.lock, ("PEXPIRE", 8));
    }

    /// With more than four entries, the record is a hash.
    fn acquire_as_first_release(&mut self) {
        let pack = |numbers: &[u64]| -> Vec<u8> { numbers.iter().flat_map(|n| (*n as f64).to_le_bytes()).collect() };

        for id in 0..self.oracle.pick(&[1, 2, 3, 6, 6]) {
            let ttl = self.span() * 1_000;
            let fence = self.oracle.pick(&[0, 0, START + 5_000_000]);
            let owner = self.owner().as_bytes();
            let op = if self.oracle.percent(10) {
                // A release with a tombstone.
                [vec![3], pack(&[ttl, 0])].concat()
            } else {
                [vec![1], pack(&[ttl, ttl, self.retention * 1_000, 9, self.limit, fence])].concat()
            };
            let permits = pack(&[self.permits()]);
            let request =
                [&u128::to_be_bytes(id)[..], &permits, &[owner.len() as u8, 0], owner, b"\x07\0\0\0\x01\0imeta"]
                    .concat();
            self.oracle.compare(&self.scripts.first_release, &[self.lock], (op, request));
        }
    }

    fn join_members_of_first_release(&mut self) {
        self.lock = MEMBERS;
        self.limit = ALL;
        self.percent_exclusive = 0;
        self.acquire_as_first_release();

        let reader = (self.ttl, "", "meta", 0, 1, ALL, "", 30, self.retention);
        self.apply("acquire", Request { id: 9, fence: 0 }, reader);

        // This fence is often later than the holder's, but not than the record's.
        let holder = Request { id: 0, fence: START + 1 };
        self.apply("acquire", holder, reader);
        self.apply("renew", holder, self.ttl);
    }

    fn commit(&mut self) {
        let outcome = format!("outcome {}", self.oracle.below(20));
        let latest = self.oracle.now - 1 + self.oracle.pick(&[0, 1, 9_000, 9_000, 9_000, YEAR_IN_MILLIS * 1_000]);
        let rewrites = self.oracle.percent(50);
        if self.oracle.percent(10) {
            self.oracle.compare(&self.scripts.resolve, &[&outcome], (latest, rewrites));
            return;
        }

        let mut keys = vec![outcome.as_str()];
        let mut holds = Vec::new();
        for _ in 0..self.oracle.pick(&[0, 1, 1, 2]) {
            let request = self.likely_holder();
            keys.push(self.lock);
            holds.push((request.id_text(), request.fence));
        }

        let mut steps = Vec::new();
        for _ in 0..self.oracle.below(5) {
            keys.push(if self.oracle.percent(3) { "denied" } else { self.oracle.pick(&["x", "x", "y"]) });
            let choices = self.oracle.pick(&[&STEPS[..7], &STEPS[..]]);
            steps.extend(self.oracle.pick(choices).split(' '));
        }

        let keep = self.oracle.pick(&[1, 60_000]);
        let script = if self.has_small_crowds { &self.scripts.small_commit } else { &self.scripts.commit };
        self.oracle.compare(script, &keys, (latest, keep, rewrites, holds.len(), holds, steps));
    }
}
