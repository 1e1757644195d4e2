"""Describes the machine, and reads its CPU times."""

import os
import platform
import re
import subprocess
import time
from pathlib import Path

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
PROCESSORS = os.cpu_count() or 1


def describe() -> str:
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    model = models[0] if models else platform.machine()
    linux = platform.release().split("-")[0]
    return f"{PROCESSORS} processors ({model}), Linux {linux}, Redis {redis_version('redis-server')}"


def redis_version(program: str) -> str:
    return re.findall(r"v=(\S+)", subprocess.check_output([program, "--version"], text=True))[0]


def cpu_seconds(pid: int) -> float:
    after_name = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1]
    user, system = map(int, after_name.split()[11:13])
    return (user + system) / TICKS_PER_SECOND


def busy_seconds() -> float:
    """Returns for how long the processors have worked since boot, in total."""
    user, nice, system, _, _, irq, softirq, steal = map(int, Path("/proc/stat").read_text().split(maxsplit=9)[1:9])
    return (user + nice + system + irq + softirq + steal) / TICKS_PER_SECOND


def wait_until_idle() -> None:
    """Waits until no process uses the processors, for four seconds at most."""
    for _ in range(10):
        before = busy_seconds()
        time.sleep(0.4)
        if busy_seconds() - before < 0.08:
            return
