"""The scenarios, in the order in which they run, and the peers of each."""

from typing import NamedTuple

from libraries import Peer


class Scenario(NamedTuple):
    title: str
    peers: list[Peer]
    tasks: int = 1  # each has a lock of its own
    processes: int = 1  # all want the same locks
    nodes: int = 1  # several are a quorum
    is_distant: bool = False
    has_newest_redis: bool = False
    is_current_thread: bool = False  # the Rust worker's runtime
    hold_ms: int = 0
    away_ms: int = 0
    seconds: float = 1.5
    figure: str = "rate"  # ranks the peers


# These libraries run only if `--peers` names them.
OPTIONAL = {"redlock"}

FAST = [Peer("tenure"), Peer("tenure", "run"), Peer("rslock"), Peer("rueidislock"), Peer("bare", "nodelay")]
SLOW = [Peer("Redisson"), Peer("redlock")]
# The default pool of go-redis is slower than its pipelining once the tasks keep the processors busy.
POOLED = [Peer("redislock"), Peer("redsync")]
# These variants are for several requests in flight.
FAST_VARIANTS = [Peer("rslock", "nodelay"), Peer("redislock", "pipelined"), Peer("redsync", "pipelined")]
# With many tasks, the releases of dropped guards could pile up, and run in another peer's turn.
ONE_TASK = [*FAST, *POOLED, *SLOW, Peer("tenure", "dropped")]
MANY_TASKS = [*FAST, *FAST_VARIANTS, *SLOW, Peer("Redisson", "async")]
QUORUM = [Peer("tenure"), Peer("rslock"), Peer("rslock", "nodelay")]
WAITING = [
    Peer("tenure"),
    Peer("rslock"),
    Peer("rslock", poll_ms=1),
    Peer("redsync"),
    Peer("redislock", poll_ms=1),
    Peer("rueidislock", "retry"),
    Peer("redlock", poll_ms=1),
]
# A waiter needs no confirmation if its queue entry, which lasts 3 s, covers its TTL.
WAITING_FAR = [Peer("tenure"), Peer("tenure", ttl_ms=3_000), Peer("rslock", poll_ms=1), Peer("rueidislock", "retry")]
RUN = [Peer("tenure", "run"), Peer("rslock"), Peer("rslock", "nodelay")]
RUN_TASKS = [1, 16, 128]
PYTHON_THREADS = [Peer(name, "threads") for name in ("tenure-python", "redis-py", "python-redis-lock", "pottery")]
PYTHON_TASKS = [Peer(name) for name in ("tenure-python", "redis-py", "pottery")]


def run_scenario_name(tasks: int, has_newest_redis: bool, is_current_thread: bool) -> str:
    return f"run-{tasks}" + ("-newest" if has_newest_redis else "") + ("-current" if is_current_thread else "")


SCENARIOS = {
    "near-1": Scenario("Loopback, 1 task", ONE_TASK),
    "near-16": Scenario("Loopback, 16 tasks", MANY_TASKS, tasks=16),
    "near-128": Scenario("Loopback, 128 tasks", MANY_TASKS, tasks=128),
    "near-1280": Scenario("Loopback, 1,280 tasks", FAST + FAST_VARIANTS, tasks=1_280, seconds=2),
    "far-1": Scenario("1 ms away, 1 task", ONE_TASK, is_distant=True),
    "far-16": Scenario("1 ms away, 16 tasks", MANY_TASKS + POOLED, tasks=16, is_distant=True),
    "far-128": Scenario("1 ms away, 128 tasks", MANY_TASKS, tasks=128, is_distant=True),
    "hand-off": Scenario(
        "Hand-off between two processes",
        [*WAITING, Peer("Redisson")],
        processes=2,
        hold_ms=10,
        away_ms=10,
        seconds=3,
        figure="hand_off_ms",
    ),
    # Eight JVMs would take too long to warm up.
    "contended": Scenario("8 processes contending for one lock", WAITING, processes=8, hold_ms=1, seconds=2),
    "hand-off-far": Scenario(
        "1 ms away, 2 processes",
        [*WAITING_FAR, Peer("Redisson")],
        processes=2,
        is_distant=True,
        hold_ms=1,
        seconds=2,
    ),
    "contended-far": Scenario(
        "1 ms away, 8 processes", WAITING_FAR, processes=8, is_distant=True, hold_ms=1, seconds=2
    ),
    "quorum-near-1": Scenario("Loopback, 1 task", QUORUM, nodes=3),
    "quorum-near-16": Scenario("Loopback, 16 tasks", QUORUM, tasks=16, nodes=3),
    "quorum-near-128": Scenario("Loopback, 128 tasks", QUORUM, tasks=128, nodes=3),
    "quorum-far-1": Scenario("1 ms away, 1 task", QUORUM, nodes=3, is_distant=True),
    "quorum-far-16": Scenario("1 ms away, 16 tasks", QUORUM, tasks=16, nodes=3, is_distant=True),
    "quorum-far-128": Scenario("1 ms away, 128 tasks", QUORUM, tasks=128, nodes=3, is_distant=True),
}
PYTHON = {
    "python-1": Scenario("1 thread: locks/s", PYTHON_THREADS),
    "python-16": Scenario("16 threads", PYTHON_THREADS, tasks=16),
    "python-128": Scenario("128 asyncio tasks", PYTHON_TASKS, tasks=128),
    "python-hand-off": SCENARIOS["hand-off"]._replace(title="Hand-off (ms)", peers=PYTHON_THREADS),
}
SCENARIOS |= PYTHON
SCENARIOS |= {
    run_scenario_name(tasks, is_newest, is_current): Scenario(
        f"`run` with {tasks} tasks", RUN, tasks=tasks, has_newest_redis=is_newest, is_current_thread=is_current
    )
    for is_newest in (False, True)
    for is_current in (False, True)
    for tasks in RUN_TASKS
}
