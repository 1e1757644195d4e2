"""A client of redis-py for interop.rs, with the arguments PORT and TIMEOUT.

It evaluates each line of its input, and prints the result or the name of the error.
"""

import sys
import time

import redis

client = redis.Redis(port=int(sys.argv[1]))
lock = client.lock("tenure:{a}", timeout=float(sys.argv[2]), sleep=0.01)


def count(rounds):
    """Adds to the counter as `count` in interop.rs does."""
    for _ in range(rounds):
        with lock:
            value = int(client.get("counter") or 0)
            time.sleep(0.001)
            client.set("counter", value + 1)
        time.sleep(0.01)


for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except redis.exceptions.LockError as error:
        print(type(error).__name__, flush=True)
