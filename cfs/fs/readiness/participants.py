"""Runs the participants of a benchmark workload at the same time, and times their operations.

Each is a process, because POSIX locks belong to processes and threads would share one CPU.
"""

from __future__ import annotations

import math
import multiprocessing
import signal
import time
from array import array
from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier

from cfs.fs.readiness.benchmark import OPERATIONS_MAX

Steps = Generator[int | None, None, None]
"""A participant's work. It yields after each operation, and a listing yields its length."""
START_S_MAX = 60.0
"""How long a participant waits for the others to start."""


class WrongResultError(Exception):
    """The file system returned something other than what was written."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Participant:
    """One process of a workload."""

    mount: int
    steps: Steps
    seconds: float = math.inf
    """How long it runs, unless its steps end earlier."""
    pause_s: float = 0.0
    """The pause after each operation of a watcher, whose operations do not count for the rate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """The measurements of one participant. `began` and `ended` are on the monotonic clock."""

    operations: int
    entries: int
    """The total length of its listings."""
    began: float
    ended: float
    p50_ms: float
    slowest_ms: float


def run_together(participants: Sequence[Participant]) -> list[Timing]:
    """Run the participants to their end. Raises the WrongResultError or OSError of any of them."""
    context = multiprocessing.get_context("fork")
    start = context.Barrier(len(participants))
    processes, receivers = [], []
    try:
        for participant in participants:
            receiver, sender = context.Pipe(duplex=False)
            receivers.append(receiver)
            with sender:
                process = context.Process(target=_main, args=(participant, start, sender))
                process.start()
            processes.append(process)
        return [_receive(pipe) for pipe in receivers]
    finally:
        for process in processes:
            process.kill()
        for process in processes:
            process.join()
        for pipe in receivers:
            pipe.close()


def _receive(pipe: Connection) -> Timing:
    try:
        outcome: Timing | Exception = pipe.recv()
    except EOFError:
        raise ChildProcessError("a process of the benchmark was killed") from None
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def _main(participant: Participant, start: Barrier, result: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    start.wait(START_S_MAX)
    try:
        result.send(_timed(participant))
    except (WrongResultError, OSError) as error:
        result.send(error)


def _timed(participant: Participant) -> Timing:
    latencies, entries = array("d"), 0
    began = last = time.monotonic()
    with closing(participant.steps) as steps:
        for listed in steps:
            now = time.monotonic()
            latencies.append(now - last)
            entries += listed or 0
            last = now
            if now - began >= participant.seconds or len(latencies) >= OPERATIONS_MAX:
                break
            if participant.pause_s:
                time.sleep(participant.pause_s)
                last = time.monotonic()
    ended = time.monotonic()
    ordered = sorted(latencies) or [0.0]
    return Timing(
        operations=len(latencies),
        entries=entries,
        began=began,
        ended=ended,
        p50_ms=1000 * ordered[len(ordered) // 2],
        slowest_ms=1000 * max(ordered[-1], ended - last),  # the final fsync or close counts too
    )
