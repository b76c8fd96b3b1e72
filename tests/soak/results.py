"""The measurements and findings of a soak test, which are also written to a file as they arrive."""

from __future__ import annotations

import dataclasses
import json
import time
from collections import Counter
from pathlib import Path

from tests.soak.chart import Span
from tests.soak.latency import Latencies


@dataclasses.dataclass(frozen=True)
class Sample:
    """One process's resource usage, `at` seconds into the run."""

    at: float
    pid: int
    memory: int
    """A process's resident anonymous memory in bytes (RssAnon)."""
    descriptors: int
    threads: int
    cpu_s: float = 0.0


@dataclasses.dataclass
class Soak:
    """The measurements of a soak test; times are seconds since its start."""

    latencies: Latencies
    events: Path | None = None
    """The file that gets a line of JSON for every sample, fault, step and violation."""
    program: str = ""
    began: float = dataclasses.field(default_factory=time.monotonic)
    samples: dict[str, list[Sample]] = dataclasses.field(default_factory=dict)
    disks: dict[str, list[tuple[float, int]]] = dataclasses.field(default_factory=dict)
    seconds: float = 1.0
    rounds: int = 0
    operations: int = 0
    healed_s: float = 0.0
    """The longest that the cluster took to be healthy after a fault."""
    faults: Counter[str] = dataclasses.field(default_factory=Counter)
    fault_spans: list[Span] = dataclasses.field(default_factory=list)
    disturbed_until: float = 0.0
    """When the cluster was healthy after the last fault; infinite until then."""
    acted: Counter[str] = dataclasses.field(default_factory=Counter)
    """How often each program and feature had its effect. A count of 0 fails the run."""
    errors: Counter[str] = dataclasses.field(default_factory=Counter)
    violations: list[str] = dataclasses.field(default_factory=list)

    def now(self) -> float:
        return time.monotonic() - self.began

    def note(self, event: str, **fields: object) -> None:
        """Append an event to the file. Threads with their own descriptor table may call this."""
        if self.events is not None:
            line = {"at": round(self.now(), 1), "utc": time.strftime("%T", time.gmtime())}
            with self.events.open("ab", buffering=0) as file:
                file.write(json.dumps({**line, "event": event, **fields}).encode() + b"\n")

    def violation(self, text: str) -> None:
        self.violations.append(text[:2000])
        self.note("violation", text=text[:20_000])
        print(f"VIOLATION at {self.now():.0f} s: {text[:2000]}", flush=True)
