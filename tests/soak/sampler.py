"""Periodically samples every process, directory and log of the cluster, and scrapes its metrics."""

from __future__ import annotations

import contextlib
import dataclasses
import http.client
import os
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

from tests.soak.deployment import Deployment
from tests.soak.results import Sample, Soak

COUNTERS = (
    "cfs_disk_cache_hit_bytes_total",
    "cfs_disk_cache_evicted_bytes_total",
    "cfs_meta_packed_chunks_total",
    "cfs_nfs_written_bytes_total",
    "cfs_site_received_bytes_total",
    "cfs_tier_transferred_bytes_total",
)
"""The metrics that show that a background feature acts."""
FAILING_S_MAX = 600
"""No fault lasts this long, so a worker that still fails has not recovered."""


class Sampler:
    """A thread that collects samples by process name, such as `a meta` or `d mount`.

    The other processes of a machine are added up by their command name, as in `f other smbd`.
    """

    def __init__(self, soak: Soak, cluster: Deployment, every_s: float) -> None:
        self._soak, self._cluster, self._every_s = soak, cluster, every_s
        self._counters: dict[tuple[str, str], float] = {}
        self._failing: set[tuple[str, str]] = set()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="sampler", daemon=True)
        soak.acted.update(dict.fromkeys((*COUNTERS, "metrics scrapes"), 0))

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopping.wait(self._every_s):
            try:
                self._sample()
            except Exception as error:  # noqa: BLE001 - recorded as a finding
                self._soak.violation(f"a sample is missing: {error!r}")

    def _sample(self) -> None:
        soak, at = self._soak, self._soak.now()
        processes, disks = dict(self._processes(at)), dict(self._disks())
        for name, sample in processes.items():
            soak.samples.setdefault(name, []).append(sample)
        for name, size in disks.items():
            soak.disks.setdefault(name, []).append((at, size))
        rows = {name: dataclasses.astuple(sample)[1:] for name, sample in processes.items()}
        series = dict(self._scrape())
        soak.note("sample", processes=rows, disks=disks, series=series, load=os.getloadavg()[0])

    def _processes(self, at: float) -> Iterator[tuple[str, Sample]]:
        known = {p.running.pid: name for name, p in self._cluster.processes().items()}
        known = {pid: name for pid, name in known.items() if name != "h bucket"}  # not CFS
        others: dict[str, list[Sample]] = defaultdict(list)
        for machine in self._cluster.machines:
            for pid in self._cluster.wires.pids(machine):
                with contextlib.suppress(OSError, KeyError):  # it ended meanwhile
                    if pid in known:
                        yield known[pid], sample_process(pid, at)
                    elif machine != "h":  # where the tests' own commands run
                        command = Path(f"/proc/{pid}/comm").read_text().strip().partition("[")[0]
                        others[f"{machine} other {command}"].append(sample_process(pid, at))
        for name, samples in others.items():
            columns = zip(*(dataclasses.astuple(sample)[2:] for sample in samples), strict=True)
            yield name, Sample(at, 0, *map(sum, columns))

    def _disks(self) -> Iterator[tuple[str, int]]:
        """Yield the size of each log, and of each entry in a member's directory."""
        cluster = self._cluster
        locks = {server.name: server.attached for server in cluster.servers}
        data = {f"{server.name} data": server.disk / "data" for server in cluster.servers}
        for name, directory in (cluster.directories | data).items():
            sizes: Counter[str] = Counter()
            with locks.get(name.split()[0], contextlib.nullcontext()):
                for parent, _, files in os.walk(directory):
                    entry = Path(parent).relative_to(directory).parts[:1]
                    for file in files:
                        with contextlib.suppress(OSError):
                            sizes["/".join((name, *entry))] += Path(parent, file).lstat().st_blocks
            yield from ((entry, blocks * 512) for entry, blocks in sizes.items())
        for log in cluster.base.glob("*.log"):
            yield log.name, log.stat().st_size

    def _scrape(self) -> Iterator[tuple[str, int]]:
        """Scrape every member that answers, and yield its number of time series."""
        for name, address in self._cluster.metrics.items():
            connection = http.client.HTTPConnection(address, timeout=5)
            try:
                with self._cluster.wires.entered("h"), contextlib.closing(connection):
                    connection.request("GET", "/metrics")
                    text = connection.getresponse().read().decode()
            except (OSError, http.client.HTTPException):
                self._soak.errors["metrics scrape"] += 1
                continue
            self._soak.acted["metrics scrapes"] += 1
            lines = [line for line in text.splitlines() if line.startswith("cfs_")]
            for line in lines:
                if line.startswith(COUNTERS):
                    self._count(name, *line.rsplit(" ", 1))
                elif line.startswith("cfs_worker_failing_seconds"):
                    self._check_worker(name, *line.rsplit(" ", 1))
            yield name, len(lines)

    def _check_worker(self, member: str, series: str, text: str) -> None:
        if float(text) > FAILING_S_MAX and (member, series) not in self._failing:
            self._failing.add((member, series))
            self._soak.violation(f"a worker of {member} does not recover: {series} is {text}")

    def _count(self, member: str, series: str, text: str) -> None:
        value, before = float(text), self._counters.get((member, series), 0.0)
        self._counters[member, series] = value
        self._soak.acted[series.partition("{")[0]] += value - before if value >= before else value


def sample_process(pid: int, at: float) -> Sample:
    """Sample a process's resource usage. Raises OSError or KeyError if it has exited."""
    proc = Path("/proc") / str(pid)
    lines = (line.partition(":") for line in (proc / "status").read_text().splitlines())
    fields = {name: value.split() for name, _, value in lines}
    user, system = (proc / "stat").read_text().rpartition(")")[2].split()[11:13]
    return Sample(
        at=at,
        pid=pid,
        memory=int(fields["RssAnon"][0]) << 10,
        descriptors=sum(1 for _ in (proc / "fd").iterdir()),
        threads=int(fields["Threads"][0]),
        cpu_s=(int(user) + int(system)) / os.sysconf("SC_CLK_TCK"),
    )
