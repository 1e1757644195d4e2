"""Finds clean-up code in CPython's bytecode: `except` and `finally` blocks, and the calls that `with` makes."""

import dis
import functools
import sys
from collections.abc import Callable, Generator
from types import CodeType, FrameType
from typing import Any, NamedTuple


class Place(NamedTuple):
    """Where an instruction is."""

    # The `except` and `finally` blocks around it, each identified by an offset.
    handlers: frozenset[int]
    is_entering_or_exiting: bool


def place_of(code: CodeType, offset: int) -> Place:
    """An unknown place counts as clean-up code."""
    return _places(code).get(offset, Place(frozenset(), is_entering_or_exiting=True))


def cleans_up(frame: FrameType) -> bool:
    place = place_of(frame.f_code, frame.f_lasti)
    return place.is_entering_or_exiting or bool(place.handlers)


def _places(code: CodeType) -> dict[int, Place]:
    # Code objects compare equal without regard to their file.
    return _read_places(code, id(code))


@functools.lru_cache(1024)
def _read_places(code: CodeType, _identity: int) -> dict[int, Place]:
    steps = list(dis.get_instructions(code))
    handlers_at = _read_handlers(code, steps)

    # The compiler emits a `finally` block once as an exception handler, and again for each normal way out.
    handlers: dict[object, frozenset[int]] = {}
    for step in steps:
        source = (step.opname, step.positions)
        handlers[source] = handlers.get(source, frozenset()) | handlers_at(step.offset)

    # A `with` loads two special methods. They, and their calls, have the position of the context expression.
    managers = {step.positions: step.offset for step in reversed(steps) if step.opname == "LOAD_SPECIAL"}

    places: dict[int, Place] = {}
    for step in steps:
        is_manager = step.offset >= managers.get(step.positions, sys.maxsize)
        # An `async with` also awaits its exit in a handler, which must not count for the normal one.
        place = Place(handlers["LOAD_SPECIAL" if is_manager else step.opname, step.positions], is_manager)
        # `f_lasti` can point into the caches behind an instruction.
        places |= dict.fromkeys(range(step.offset, step.end_offset, 2), place)
    return places


def _read_handlers(code: CodeType, steps: list[dis.Instruction]) -> Callable[[int], set[int]]:
    """Returns a function that finds the exception handlers which a frame is running at an offset."""
    names = {step.offset: step.opname for step in steps}
    bytecode: Any = dis.Bytecode(code)
    targets = {at: entry.target for entry in bytecode.exception_entries for at in range(entry.start, entry.end, 2)}

    def handlers_at(offset: int) -> set[int]:
        # Follow an exception out of the frame. It has to pop one earlier exception for each handler that it's in, on
        # top of those that it pushes on its way.
        handlers = set()
        pushed = 0
        while offset in targets:
            offset = targets[offset]
            if names[offset] == "PUSH_EXC_INFO":
                pushed += 1
            elif names[offset] == "COPY" and names[offset + 2] == "POP_EXCEPT":
                if pushed:
                    pushed -= 1
                else:
                    handlers.add(offset)
        return handlers

    return handlers_at


class _Probe:
    """Records whether each of its callers is judged as expected."""

    def __init__(self) -> None:
        self.results: list[bool] = []

    def __call__(self, *, is_clean_up: bool) -> _Probe:
        self.results.append(cleans_up(sys._getframe(1)) == is_clean_up)
        return self

    def __enter__(self, *_exception: object) -> None:
        self.results.append(cleans_up(sys._getframe(1)))

    __exit__ = __enter__

    async def __aenter__(self, *_exception: object) -> None:
        self.results.append(cleans_up(sys._getframe(1)))

    __aexit__ = __aenter__

    def __await__(self) -> Generator[None]:
        yield


async def _sample(probe: _Probe) -> int:
    try:
        with probe(is_clean_up=False):
            async with probe:
                await probe(is_clean_up=False)
                raise KeyError
    except KeyError:
        probe(is_clean_up=True)
    else:
        probe.results.append(False)
    finally:
        probe(is_clean_up=True)
    with probe:
        async with probe:
            probe(is_clean_up=False)
    try:
        return 1
    finally:
        await probe(is_clean_up=True)


@functools.cache
def is_understood() -> bool:
    """Tries this module's assumptions on the running interpreter."""
    probe = _Probe()
    sample: Any = _sample(probe)
    try:
        suspended = [cleans_up(sample.cr_frame) for _ in sample.__await__()]
    except Exception:  # noqa: BLE001
        return False
    return sys.implementation.name == "cpython" and suspended == [False, True] and all(probe.results)
