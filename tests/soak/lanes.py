"""Threads that repeat the steps of real programs and of an administrator, and judge their errors.

A wrong result is always a violation. A failed command is one too, unless the mount that it used was
killed meanwhile, or, in a lane of remote clients, the cluster was in or recovering from a fault.
"""

from __future__ import annotations

import dataclasses
import itertools
import threading
import time
from collections.abc import Callable, Sequence

from tests.chaos.run import HANG_S
from tests.chaos.work import unshare_descriptors
from tests.soak.deployment import Deployment
from tests.soak.results import Soak


class WrongResult(Exception):
    """A step succeeded, but with a result that no fault can explain."""


def expect(actual: object, expected: object, what: str) -> None:
    if actual != expected:
        raise WrongResult(f"{what}: {actual!r:.600}, not {expected!r:.600}")


@dataclasses.dataclass(frozen=True)
class Lane:
    """Steps that run in turn, with a pause of `rest_s` after each at pace 1."""

    steps: Sequence[Callable[[], None]]
    rest_s: float
    remote: bool
    """Whether the steps use a gateway or the root leader, and no mount that is ever killed."""
    first_passes: int = 1
    """How often all steps run without pauses at the start; once lets a short run try them all."""


class Lanes:
    """Runs each lane in a thread for the duration of a `with` block."""

    def __init__(self, soak: Soak, cluster: Deployment, lanes: Sequence[Lane], pace: float) -> None:
        self._soak, self._cluster, self._pace = soak, cluster, pace
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(n,), daemon=True) for n in lanes]
        soak.acted.update({step.__name__: 0 for lane in lanes for step in lane.steps})

    def __enter__(self) -> None:
        for thread in self._threads:
            thread.start()

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        deadline = time.monotonic() + HANG_S
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                self._soak.violation(f"{thread.name} hangs at the end of the run")

    def _run(self, lane: Lane) -> None:
        unshare_descriptors()
        for number, step in enumerate(itertools.cycle(lane.steps)):
            is_early = number < lane.first_passes * len(lane.steps)
            if self._stopping.wait(0 if is_early else lane.rest_s / self._pace):
                return
            threading.current_thread().name = step.__name__
            self.perform(lane, step)

    def perform(self, lane: Lane, step: Callable[[], None]) -> None:
        """Run one step, and record its outcome."""
        soak, name = self._soak, step.__name__
        if not lane.remote:
            for client in self._cluster.clients:
                client.ready.wait(HANG_S)
        began, mounts = soak.now(), self._mounts()
        try:
            step()
        except Exception as error:  # noqa: BLE001 - recorded as a finding
            if lane.remote:
                excused = soak.disturbed_until > began and not isinstance(error, WrongResult)
            else:  # a killed mount may lose what was not synced
                excused = self._mounts() != mounts
            if excused:
                soak.errors[f"{name} interrupted"] += 1
                soak.note("interrupted", name=name, error=repr(error)[:2000])
            else:
                soak.violation(f"{name}: {error!r}")
        else:
            soak.acted[name] += 1
            soak.latencies.add(name, began, soak.now() - began)
            soak.note("step", name=name, took_s=round(soak.now() - began, 2))

    def _mounts(self) -> list[tuple[str, bool]]:
        return [(client.life, client.ready.is_set()) for client in self._cluster.clients]
