//! A batch of `votes.lua` answers, stores, expires and notifies the same as the rule does for one operation after the
//! other. Random votes, returns and other operations meet locks in all states. `TENURE_SEED` selects other ones.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tenure::internals::redis_votes as votes;
use tenure::record::{Acquire, Permits, Release, Reply, RequestId};

use super::*;

const GROUPS: usize = 120;
/// The batches of a group use only so many locks, so that a lock often comes twice in a batch.
const LOCKS_PER_GROUP: usize = 8;
const BATCHES_PER_GROUP: usize = 10;
/// For how long `recorder.lua` lets a key live whose expiry the script has not set.
const FIRST_LEFT_MS: u64 = 10_000;
const TTL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Votes,
    Returns,
    /// These always go to the script one by one.
    Others,
}

#[derive(Debug)]
struct Batch {
    group: usize,
    kind: Kind,
    inbox: String,
    /// Each with the number of its lock.
    ops: Vec<(usize, Op)>,
}

struct Story {
    /// By the number of the lock.
    states: Vec<State>,
    batches: Vec<Batch>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sent {
    InBatches,
    OneByOne,
}

/// All that a batch has done.
#[derive(Debug, Default, PartialEq)]
struct Done {
    /// `None` for an error.
    replies: Vec<Option<Reply>>,
    published: String,
    /// Of each lock of the group, with the milliseconds until its key expires.
    records: Vec<(Option<Record>, u64)>,
}

/// How many operations of each kind a shortcut has answered.
type Reached = BTreeMap<Kind, usize>;

#[test]
fn a_batch_does_the_same_as_the_rule() {
    for server in [Server::Healthy, Server::DocumentedRights] {
        let reached = compare(server, &draw_story(64));
        assert!(reached[&Kind::Votes] >= 200 && reached[&Kind::Returns] >= 50, "{server:?}: {reached:?}");
    }
}

#[test]
fn a_full_server_and_a_replica_give_no_vote() {
    // A replica refuses a whole batch, although it could answer some of its operations.
    for (server, longest_batch) in [(Server::Full, 64), (Server::Replica, 1)] {
        assert_eq!(compare(server, &draw_story(longest_batch)).get(&Kind::Votes), None, "{server:?}");
    }
}

#[test]
fn the_same_holds_in_a_cluster() {
    assert_eq!(compare(Server::ClusterNode, &draw_story(64)).len(), 2);
}

#[test]
fn a_bug_in_each_shortcut_is_found() {
    let bugs = [
        ("before_last_fence + 1) >= fence", "before_last_fence + 1) > fence"),
        ("#value > FREE_SIZE or ", ""),
        (", 'NX')", ")"),
        ("if its_times ~= times then", "if not times then"),
        ("if fence >= in_use_until then", "if false then"),
        ("math.min(fence + 1, in_use_until + MAX_FENCE_RETENTION) + retention", "fence + 1 + retention"),
        ("if kept_until ~= last_kept_until then", "if not last_kept_until then"),
        ("pack('>I2', #inbox) .. inbox", "pack('>I2', 0)"),
        ("find(value, up_to_ends, 1, true) ~= 1", "find(value, head, 1, true) ~= 1"),
        ("ENDS_AT) <= now", "ENDS_AT) < now"),
        ("format('%d', queue_ttl_ms)", "'0'"),
        ("'release', id, fence_text", "'release', id, '0-0'"),
    ];
    let story = draw_story(64);
    let (rule, _) = run(Server::Healthy, &story, &without_shortcuts(), Sent::OneByOne);
    for (right, wrong) in bugs {
        let source = replace_once(&script::LOCK.source, right, wrong);
        assert!(run(Server::Healthy, &story, &source, Sent::InBatches).0 != rule, "not found: {right}");
    }
}

#[test]
fn a_record_of_a_shortcut_is_the_same_after_the_server_has_unpacked_and_packed_it() {
    let redis = Redis::start();
    let mut connection = connect(&redis);
    let sha = load(&mut connection, &script::LOCK.source);
    let repack = "return 't=' .. cmsgpack.pack((select(3, cmsgpack.unpack(ARGV[1]))))";

    let vote = Op::Acquire(Acquire { meta: vec![0xff; 300].into(), ..proposal(1, START) });
    let its_return = Op::Release(Release { fence: START, ..Release::new(RequestId::new(1)) });
    for (op, holders) in [(vote, 1), (its_return, 0)] {
        let command = with_script(&sha, &votes::commands(&[(&lock(0), &op)], &clock(0), INBOX)[0]);
        let (answer, left_ms, ..): Recorded = command.query(&mut connection).unwrap();
        assert!(matches!(answer, Value::Int(_)), "no shortcut: {answer:?}");

        let value: Vec<u8> = cmd("GET").arg(lock(0)).query(&mut connection).unwrap();
        let repacked = cmd("EVAL").arg(repack).arg(0).arg(&value).query(&mut connection).unwrap();
        let ours = record(Value::BulkString(value), left_ms).unwrap();
        assert_eq!((ours.fence, ours.holders.len()), (START, holders));
        assert_eq!(record(repacked, left_ms), Some(ours));
    }
}

fn compare(server: Server, story: &Story) -> Reached {
    let (ours, reached) = run(server, story, &script::LOCK.source, Sent::InBatches);
    let (rule, _) = run(server, story, &without_shortcuts(), Sent::OneByOne);
    for ((batch, ours), rule) in story.batches.iter().zip(ours).zip(rule) {
        assert_eq!(ours, rule, "{server:?}: {batch:?}");
    }
    reached
}

/// Runs the story with that script, on a new server.
fn run(server: Server, story: &Story, source: &str, sent: Sent) -> (Vec<Done>, Reached) {
    let (redis, _other_nodes) = start(server);
    let mut admin = connect(&redis);
    // The recorder only remembers an expiry within one call. A batch must not know more than single calls do.
    let source = format!("left_ms_of = function() return {FIRST_LEFT_MS} end {source}");
    let (rule, sha) = (load(&mut admin, &without_shortcuts()), load(&mut admin, &source));
    let mut set_up = redis::pipe();
    for (number, state) in story.states.iter().enumerate() {
        add_set_up(&mut set_up, &rule, &lock(number), &clock(number / LOCKS_PER_GROUP), state);
    }
    set_up.exec(&mut admin).unwrap();

    let mut user = connect(&redis);
    restrict(server, &redis, &mut user);
    let (mut all_done, mut reached, mut expiries) = (Vec::new(), Reached::new(), BTreeMap::new());
    for batch in &story.batches {
        let is_joined = sent == Sent::InBatches && batch.kind != Kind::Others;
        let mut calls = commands(batch, is_joined);
        if is_joined {
            for set in calls.drain(..calls.len() - 1) {
                // A full server refuses it. Otherwise its key must not expire during the test.
                let Some(Arg::Simple(lock)) = set.args_iter().nth(1) else { unreachable!("it has a key") };
                let _ = redis::pipe().add_command(set.clone()).expire(lock, 3_600).exec(&mut user);
            }
        }
        let mut pipeline = redis::pipe();
        for call in calls {
            pipeline.add_command(with_script(&sha, &call));
        }

        let mut done = Done::default();
        let mut answers = Vec::new();
        for (answer, _, published, _, changed_expiries) in pipeline.query::<Vec<Recorded>>(&mut user).unwrap() {
            match answer {
                Value::Array(each) if is_joined && batch.ops.len() > 1 => answers.extend(each),
                answer => answers.push(answer),
            }
            done.published += &published;
            expiries.extend(changed_expiries);
        }
        for (((_, op), mut answer), alone) in batch.ops.iter().zip(answers).zip(commands(batch, false)) {
            if answer == Value::Nil {
                // The batch has missed the key, so the client sends the operation again.
                assert!(batch.kind == Kind::Returns || server == Server::Full, "{batch:?}");
                (answer, ..) = with_script(&sha, &alone).query::<Recorded>(&mut user).unwrap();
            }
            done.replies.push(match answer {
                Value::Int(now) if is_joined => {
                    *reached.entry(batch.kind).or_default() += 1;
                    Some(votes::short_reply(op, now as u64))
                }
                answer => script::reply(op, &answer).ok().map(|reply| without_time_if_renewal(op, reply)),
            });
        }

        let locks: Vec<String> = (0..LOCKS_PER_GROUP).map(|n| lock(batch.group * LOCKS_PER_GROUP + n)).collect();
        let values: Vec<Value> = cmd("MGET").arg(&locks).query(&mut admin).unwrap();
        for (lock, value) in locks.iter().zip(values) {
            let left_ms = if value == Value::Nil { 0 } else { expiries.get(lock).copied().unwrap_or(FIRST_LEFT_MS) };
            done.records.push((record(value, left_ms), left_ms));
        }
        all_done.push(done);
    }
    (all_done, reached)
}

/// The short answer of `single.lua` to a renewal has only the whole milliseconds that are left.
fn without_time_if_renewal(op: &Op, reply: Reply) -> Reply {
    match (op, reply.outcome) {
        (Op::Renew(_), Outcome::Held { fence, until, waiting }) => {
            Reply { outcome: Outcome::Held { fence, until: (until - reply.now) / 1_000, waiting }, now: 0 }
        }
        _ => reply,
    }
}

fn commands(batch: &Batch, is_joined: bool) -> Vec<Cmd> {
    let clock = clock(batch.group);
    let locks: Vec<String> = batch.ops.iter().map(|(number, _)| lock(*number)).collect();
    let ops: Vec<(&str, &Op)> = locks.iter().zip(&batch.ops).map(|(lock, (_, op))| (lock.as_str(), op)).collect();
    if is_joined {
        assert!(ops.iter().all(|(_, op)| votes::is_vote(op)));
        votes::commands(&ops, &clock, &batch.inbox)
    } else {
        ops.iter().map(|(lock, op)| script::command(lock, Some(&clock), op, &batch.inbox)).collect()
    }
}

fn draw_story(longest_batch: usize) -> Story {
    let seed = std::env::var("TENURE_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    println!("TENURE_SEED={seed}");
    let rng = &mut StdRng::seed_from_u64(seed);

    let crowd = (1..40).map(|id| Op::Acquire(Acquire { queue_ttl: TTL, ..proposal(id, START) })).collect();
    let states = [cases::states(), vec![State::After(crowd)]].concat();
    let mut story = Story { states: Vec::new(), batches: Vec::new() };
    for group in 0..GROUPS {
        for _ in 0..LOCKS_PER_GROUP {
            let state = if rng.random_bool(0.5) { &State::After(Vec::new()) } else { states.choose(rng).unwrap() };
            story.states.push(state.clone());
        }

        let mut latest_votes = BTreeMap::new();
        for number in 0..BATCHES_PER_GROUP {
            let kind = match (rng.random_bool(0.15), number % 2) {
                (true, _) => Kind::Others,
                (false, 0) => Kind::Votes,
                (false, _) => Kind::Returns,
            };
            let length = if rng.random_bool(0.01) { 64 } else { rng.random_range(1..=LOCKS_PER_GROUP) };
            let mut ops = Vec::new();
            for _ in 0..length.min(longest_batch) {
                let lock = group * LOCKS_PER_GROUP + rng.random_range(0..LOCKS_PER_GROUP);
                ops.push((lock, draw_op(rng, kind, latest_votes.entry(lock).or_insert((1, START)))));
            }
            let inbox = [String::new(), INBOX.to_owned(), INBOX.repeat(20)].choose(rng).unwrap().clone();
            story.batches.push(Batch { group, kind, inbox, ops });
        }
    }
    story
}

/// `latest_vote` has the id and the fence of the last proposal for the lock.
fn draw_op(rng: &mut StdRng, kind: Kind, latest_vote: &mut (u128, u64)) -> Op {
    let (latest_id, latest_fence) = *latest_vote;
    let any_id = rng.random_range(1..=3);
    // A repeated, a stale and a usual fence, and those of clocks that are a minute or two months ahead.
    let step = [0, -1, 1, 1, 700, 700, 700, 60_000_000, 5_000_000_000_000].choose(rng).unwrap();
    let any_fence = latest_fence.checked_add_signed(*step).unwrap();

    match kind {
        Kind::Votes => {
            *latest_vote = (any_id, any_fence);
            // The second text looks like a free record.
            let metas: [&[u8]; 4] = [b"", b"t=\x86\xa5fence\xcf\0\0\0\0\0\0\0\0\xa5queue\x90", b"host", &[0xff; 700]];
            Op::Acquire(Acquire {
                // Without a ttl, a holder has expired at once.
                ttl: *[Duration::ZERO, TTL / 30, TTL, TTL, TTL].choose(rng).unwrap(),
                queue_ttl: if rng.random_bool(0.1) { TTL } else { Duration::ZERO },
                retention: *[Duration::from_micros(1), 2 * TTL, 2 * TTL, 300_000 * TTL].choose(rng).unwrap(),
                meta: metas.choose(rng).unwrap().to_vec().into(),
                ..proposal(any_id, any_fence)
            })
        }
        Kind::Returns => {
            let id = if rng.random_bool(0.85) { latest_id } else { any_id };
            let fence = if rng.random_bool(0.85) { latest_fence } else { any_fence };
            Op::Release(Release { fence, ..Release::new(RequestId::new(id)) })
        }
        Kind::Others => cases::operations().choose(rng).unwrap().clone(),
    }
}

fn proposal(id: u128, fence: u64) -> Acquire {
    let plain = Acquire::new(RequestId::new(id), Permits::EXCLUSIVE, TTL);
    Acquire { queue_ttl: Duration::ZERO, retention: 2 * TTL, fence, ..plain }
}
