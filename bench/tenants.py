"""Measures what tenants cost each other and an idle cluster: `python -m bench.tenants`.

It starts a cluster of its own, and needs root and an otherwise idle machine. One tenant measures
its latency alone, beside a busy tenant with limits, and beside the same one without. The CPU time
of the idle nodes is measured without volumes, and with many that each have limits and a file.
The rotation of their keys is timed too.
The exit status is 1 if a median latency beside the limited tenant is over twice the idle one.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import mmap
import multiprocessing
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

import trio

from bench.mounts import CFS, run, unmount
from bench.usage import cpu_s
from cfs.core.api import admin
from cfs.core.api.methods import ROOT_ADMIN
from cfs.fs.node import processes
from cfs.fs.node.process import Process

KIB, MIB = 1 << 10, 1 << 20
FILE_BYTES = 32 * MIB
PAUSE_S = 0.01
"""The measuring tenant's pause between operations, which keeps its own load low."""
WARM_UP_S = 3.0


class Cluster:
    def __init__(self, base):
        self.base, self.state = base, base / "state"
        self._mounts = []

    def cfs(self, *words):
        return run(*CFS, *words, "--dir", self.state / "admin")

    @contextlib.contextmanager
    def running(self, options):
        place = ("--state", self.state, "--mount", self.base / "default")
        try:
            run(*CFS, "up", "--newest-level", "--no-trial", *place, *options, timeout_s=300)
            yield self
        finally:
            self.unmount_all()
            run(*CFS, "down", "--state", self.state, timeout_s=180)

    def mount(self, name, *scope):
        home, mount = self.state / name, self.base / name
        token = self.cfs("node", "token", *scope).strip()
        run(*CFS, "node", "join", "--dir", home, "--name", name, "--token", token)
        mount.mkdir()
        run(*CFS, "mount", "--dir", home, mount)
        self._mounts.append(mount)
        return mount

    def unmount_all(self):
        while self._mounts:
            run(*CFS, "umount", self._mounts[-1], check=False)
            unmount(self._mounts.pop())

    def idle_cores(self, settle_s, seconds):
        """Return the CPU seconds a second of the metadata and storage nodes."""
        homes = [*self.state.glob("meta*"), *self.state.glob("storage*")]
        pids = [pid for pid in map(processes.running, homes) if pid]
        time.sleep(settle_s)
        before = sum(map(cpu_s, pids))
        time.sleep(seconds)
        return (sum(map(cpu_s, pids)) - before) / seconds

    async def add_volumes(self, names, quotas):
        """Create volumes with limits over one connection; a command for each would take minutes."""
        process = Process(self.state / "admin")

        async def send(request):
            await process.leader.call(ROOT_ADMIN, admin.pack(request), timeout_s=60)

        async with trio.open_nursery() as nursery:
            await nursery.start(process.pool.run)
            for number, name in enumerate(names):
                await send(admin.VolumeCreate(name=name))
                await send(
                    admin.VolumeSet(
                        name=name,
                        bytes=1 << 30 if number < quotas else None,
                        stored_bytes=4 << 30,
                        operations_per_s=1000,
                    )
                )
            nursery.cancel_scope.cancel()


def write_synced(path, data):
    with path.open("wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def read_direct(path, offset, length):
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECT)
    try:
        with mmap.mmap(-1, length) as buffer:
            os.preadv(descriptor, [buffer], offset)
    finally:
        os.close(descriptor)


def latencies(mount, seconds):
    """Return the milliseconds that each kind of operation took, in turns for some seconds."""
    rng, names = random.Random(1), (mount / f"{time.time_ns()}-{n}" for n in itertools.count())
    kinds = {
        "create 4 KiB, fsync": lambda: write_synced(next(names), os.urandom(4 * KIB)),
        "create 256 KiB, fsync": lambda: write_synced(next(names), os.urandom(256 * KIB)),
        "read 4 KiB": lambda: read_direct(
            mount / "large", rng.randrange(FILE_BYTES // (4 * KIB)) * 4 * KIB, 4 * KIB
        ),
    }
    times, until = {kind: [] for kind in kinds}, time.monotonic() + seconds
    while time.monotonic() < until:
        for kind, operation in kinds.items():
            began = time.perf_counter()
            operation()
            times[kind].append(1000 * (time.perf_counter() - began))
            time.sleep(PAUSE_S)
    return times


def churn(mount, number):
    path = mount / f"small{os.getpid()}-{number}"
    write_synced(path, b"x")
    path.unlink()


def write(mount, number):
    with (mount / "written").open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), os.urandom(MIB), number % 256 * MIB)


def read(mount, number):
    read_direct(mount / "large", number * MIB % FILE_BYTES, MIB)


def repeat(work, mount, count, stop):
    while not stop.is_set():
        work(mount, count.value)
        count.value += 1


def beside(busy, quiet, seconds):
    """Return the quiet tenant's latencies, and the busy one's files and MiB a second."""
    stop, works = multiprocessing.Event(), (churn, churn, write, read)
    counts = [multiprocessing.RawValue("q") for _ in works]
    workers = [
        multiprocessing.Process(target=repeat, args=(work, busy, count, stop))
        for work, count in zip(works, counts, strict=True)
    ]
    for worker in workers:
        worker.start()
    try:
        time.sleep(WARM_UP_S)
        before = [count.value for count in counts]
        times = latencies(quiet, seconds)
        rates = [(count.value - old) / seconds for count, old in zip(counts, before, strict=True)]
    finally:
        stop.set()
        for worker in workers:
            worker.join()
    if any(worker.exitcode for worker in workers):
        raise SystemExit("a program of the busy tenant has failed")
    return times, f"{sum(rates[:2]):.0f} files/s and {sum(rates[2:]):.1f} MiB/s"


def measure_latency(cluster, args):
    """Print the table of latencies, and return the worst ratio of medians under the limits."""
    cluster.cfs("volume", "create", "quiet")
    cluster.cfs("volume", "create", "busy")
    quiet, busy = (cluster.mount(name, "--volume", name) for name in ("quiet", "busy"))
    for mount in (quiet, busy):
        write_synced(mount / "large", os.urandom(FILE_BYTES))
    (busy / "written").touch()
    limits = ("--operations", args.operations, "--bandwidth", args.bandwidth)
    cluster.cfs("volume", "set", "busy", *limits)
    latencies(quiet, WARM_UP_S)
    idle = latencies(quiet, args.seconds)
    limited, slow = beside(busy, quiet, args.seconds)
    cluster.cfs("volume", "set", "busy", "--operations", "none", "--bandwidth", "none")
    unlimited, fast = beside(busy, quiet, args.seconds / 2)
    print(f"busy tenant: {slow} with {' '.join(limits)}; {fast} without")
    print(f"{'median / p99, ms':24}{'alone':>18}{'beside limited':>18}{'beside unlimited':>18}")
    for kind in idle:
        cells = (
            f"{statistics.median(times[kind]):.2f} / {percentile(times[kind], 99):.2f}"
            for times in (idle, limited, unlimited)
        )
        print(f"{kind:24}" + "".join(f"{cell:>18}" for cell in cells))
    ratio = max(statistics.median(limited[k]) / statistics.median(idle[k]) for k in idle)
    print(f"worst ratio of medians beside the limited tenant: {ratio:.2f}", flush=True)
    return ratio


def percentile(times, percent):
    return sorted(times)[len(times) * percent // 100]


def measure_idle(cluster, args):
    without = cluster.idle_cores(WARM_UP_S, args.seconds)
    print(f"idle nodes without volumes: {without:.3f} cores", flush=True)
    names, began = [f"idle{number}" for number in range(args.volumes)], time.monotonic()
    trio.run(cluster.add_volumes, names, args.quotas)
    print(f"creating {args.volumes} volumes took {time.monotonic() - began:.0f} s", flush=True)
    everything = cluster.mount("all", "--all-volumes")
    for name in names:
        (everything / ".volumes" / name / "file").write_bytes(os.urandom(20 * KIB))
    cluster.unmount_all()
    cores = cluster.idle_cores(args.seconds, args.seconds)
    print(f"idle nodes with {args.volumes} volumes: {cores:.3f} cores", flush=True)


def measure_keys(cluster):
    for words in (("rotate",), ("rotate", "--reseal"), ("replace-master",)):
        began = time.monotonic()
        run(*CFS, "key", *words, "--dir", cluster.state / "admin", timeout_s=1800)
        print(f"cfs key {' '.join(words)} took {time.monotonic() - began:.1f} s", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=12, help="the length of a measurement")
    parser.add_argument("--volumes", type=int, default=1000)
    parser.add_argument("--quotas", type=int, default=20, help="how many of them get a quota")
    parser.add_argument("--operations", default="100", help="the busy tenant's limit")
    parser.add_argument("--bandwidth", default="5M", help="the busy tenant's limit")
    parser.add_argument("--up", default="", help="further options of cfs up")
    parser.add_argument("--directory", default="/var/tmp", help="where the cluster is kept")
    args = parser.parse_args()
    base = Path(tempfile.mkdtemp(prefix="cfs-tenants-", dir=args.directory))
    with Cluster(base).running(args.up.split()) as cluster:
        measure_idle(cluster, args)
        measure_keys(cluster)
        ratio = measure_latency(cluster, args)
    shutil.rmtree(base)
    return int(ratio > 2)


if __name__ == "__main__":
    sys.exit(main())
