"""The format of results.json."""

import json
import re
from typing import NotRequired, TypedDict

from libraries import HERE
from runs import Figures

FILE = HERE / "results.json"


class WarmUp(TypedDict):
    seconds: float
    hit_cap: bool
    rates: list[float]
    jit_shares: list[float]


class Series(TypedDict):
    """One peer in one scenario."""

    library: str
    version: str
    row: str
    variant: str
    warm_up: WarmUp | None
    rounds: list[Figures]  # a disturbed round has no figures
    failure: str | None


class Measurement(TypedDict):
    """One scenario."""

    date: str
    machine: str
    round_trip_ms: float
    redis: NotRequired[str]  # its version
    peers: list[Series]


Results = dict[str, Measurement]


def load() -> Results:
    return json.loads(FILE.read_text()) if FILE.exists() else {}


def save(name: str, measurement: Measurement) -> None:
    """Replaces one scenario, and drops those from another machine."""
    results = {other: old for other, old in load().items() if old["machine"] == measurement["machine"]}
    results[name] = measurement
    rounded = json.loads(json.dumps(results), parse_float=lambda number: float(f"{float(number):.4g}"))
    indented = json.dumps(rounded, indent=1)
    one_line_for_each_run = re.sub(r"\{[^{}]*\}", lambda run: " ".join(run[0].split()), indented)
    FILE.write_text(one_line_for_each_run + "\n")
