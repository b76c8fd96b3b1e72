"""Periodically samples the memory, descriptors and threads of every cluster process."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections import defaultdict
from pathlib import Path

from tests.chaos.cluster import Cluster


@dataclasses.dataclass(frozen=True)
class Sample:
    """One process's resource usage, `at` seconds into the run."""

    at: float
    pid: int
    memory: int
    """A process's resident anonymous memory in bytes (RssAnon)."""
    descriptors: int
    threads: int


class Sampler:
    """A thread that collects samples by process name, such as `a meta` or `d mount`."""

    def __init__(self, cluster: Cluster, began: float, every_s: float) -> None:
        self.samples: dict[str, list[Sample]] = defaultdict(list)
        self._cluster = cluster
        self._began = began
        self._every_s = every_s
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="sampler", daemon=True)

    def __enter__(self) -> dict[str, list[Sample]]:
        self._thread.start()
        return self.samples

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopping.wait(self._every_s):
            for name, pid in self._processes():
                with contextlib.suppress(OSError, KeyError):  # it ended meanwhile
                    self.samples[name].append(sample_process(pid, time.monotonic() - self._began))

    def _processes(self) -> list[tuple[str, int]]:
        processes = [
            (f"{server.name} {role}", process)
            for server in self._cluster.servers
            for role, process in zip(("meta", "storage"), server.processes, strict=True)
        ]
        processes += [(f"{client.name} mount", client.process) for client in self._cluster.clients]
        return [(name, process.running.pid) for name, process in processes if process.alive]


def sample_process(pid: int, at: float) -> Sample:
    """Sample a process's resource usage. Raises OSError or KeyError if it has exited."""
    proc = Path("/proc") / str(pid)
    lines = (line.partition(":") for line in (proc / "status").read_text().splitlines())
    fields = {name: value.split() for name, _, value in lines}
    return Sample(
        at=at,
        pid=pid,
        memory=int(fields["RssAnon"][0]) << 10,
        descriptors=sum(1 for _ in (proc / "fd").iterdir()),
        threads=int(fields["Threads"][0]),
    )
