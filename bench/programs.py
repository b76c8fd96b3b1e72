"""The benchmark rows that fio and pgbench measure.

The `cached_` rows read through a second CFS mount, whose disk cache `cfs warmup` has filled. Other
systems have no such cache, so their ordinary mount is measured. The page cache is dropped before
every fio job, so cached data comes from the disk too.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

from bench.cpu import CpuMeter
from bench.mounts import Cfs, SystemFailedError, run

_RANDOM = ("--rw=randread", "--bs=4k", "--direct=1", "--ioengine=libaio")
JOBS = {
    "seq_read": ("--rw=read", "--bs=1M"),
    "direct_read_qd1": (*_RANDOM, "--iodepth=1"),
    "direct_read_qd16": (*_RANDOM, "--iodepth=16"),
}
_WRITE = (
    "--rw=write",
    "--bs=1M",
    "--end_fsync=1",
    "--refill_buffers",
    "--buffer_compress_percentage=50",
    "--buffer_compress_chunk=4k",
)
"""Like fsbench's data: 2:1 compressible, without duplicates."""
FILE_MIB = 512
PGBENCH_SCALE = 4
PGBENCH_CLIENTS = 4
SHARED_BUFFERS = "16MB"
"""A quarter of the tables at full scale, so that the database also writes and rereads pages."""


class Programs:
    """Runs fio and pgbench in a directory of one started system."""

    def __init__(self, system, mount, *, scale, seconds):
        self._system, self._scale, self._seconds = system, scale, seconds
        self._base = Path(mount).absolute() / f"programs-{os.getpid()}"
        self._pid = mount_pid(system)
        self._reads = {}

    def measure(self, rows):
        """Return the rate or the error of each row, and the CPU time of those that succeeded."""
        rates, cpu = {}, {}
        self._base.mkdir()
        try:
            for row in rows:
                try:
                    rates[row], cpu[row] = self._pgbench() if row == "pgbench" else self._read(row)
                except (SystemFailedError, subprocess.SubprocessError, OSError) as error:
                    rates[row] = f"error: {error}"
                print(f"  {row}: {rates[row]}", file=sys.stderr, flush=True)
        finally:
            shutil.rmtree(self._base, ignore_errors=True)
        return rates, cpu

    @cached_property
    def _file(self):
        path = self._base / "data"
        _fio(path, *_WRITE, f"--size={max(1, int(FILE_MIB * self._scale))}M")
        return path

    @cached_property
    def _cached_file(self):
        return self._system.warmed_up(self._file.relative_to(self._base.parent))

    def _read(self, row):
        job = row.removeprefix("cached_")
        cached = job != row and isinstance(self._system, Cfs)
        path, pid = self._cached_file if cached else (self._file, self._pid)
        if (path, job) not in self._reads:
            os.sync()
            Path("/proc/sys/vm/drop_caches").write_text("3")
            meter = CpuMeter(pid)
            result = _fio(path, *JOBS[job], "--readonly", f"--runtime={self._seconds}")["read"]
            self._reads[path, job] = result["iops"], meter.per_operation(result["total_ios"])
        return self._reads[path, job]

    def _pgbench(self):
        scale = max(1, round(PGBENCH_SCALE * self._scale))
        with _database(self._base / "postgres") as postgres:
            places = ("--tablespace=mount", "--index-tablespace=mount")
            postgres("pgbench", "--initialize", "--quiet", f"--scale={scale}", *places)
            meter = CpuMeter(self._pid)
            output = postgres("pgbench", "-n", "-c", PGBENCH_CLIENTS, "-T", self._seconds * 2)
            count = int(re.search(r"actually processed: (\d+)", output)[1])
            return float(re.search(r"tps = ([\d.]+)", output)[1]), meter.per_operation(count)


def mount_pid(system):
    """Return the pid of a CFS cluster's first mount daemon, or 0 for another system."""
    return system.pids().get("client", 0) if isinstance(system, Cfs) else 0


def _fio(path, *job):
    name = str(path).replace(":", r"\:")
    words = ("--output-format=json", "--name=job", f"--filename={name}", "--fallocate=none")
    output = run("fio", *words, "--thread", *job, timeout_s=600)
    return json.loads(output[output.index("{") :])["jobs"][0]


@contextmanager
def _database(directory):
    """Run PostgreSQL with its WAL and the tablespace `mount` in `directory`.

    Yields a function that runs one of its programs. The server listens only on a private socket.
    """
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not installed:
        raise SystemFailedError("apt-get install postgresql")
    with tempfile.TemporaryDirectory() as home:

        def postgres(program, *words):
            environment = ("env", "-i", "-C", home, f"PGHOST={home}", f"PGDATA={home}/data")
            command = (installed[-1].with_name(program), *words)
            return run("runuser", "-u", "postgres", "--", *environment, *command, timeout_s=300)

        for path in (Path(home), directory / "wal", directory / "tables"):
            path.mkdir(parents=True, exist_ok=True)
            shutil.chown(path, "postgres", "postgres")
        postgres("initdb", "--no-sync", "--data-checksums", f"--waldir={directory / 'wal'}")
        settings = f"-k {home} -h '' -c shared_buffers={SHARED_BUFFERS}"
        postgres("pg_ctl", "--wait", "--log=log", "-o", settings, "start")
        try:
            location = str(directory / "tables").replace("'", "''")
            postgres("psql", "-c", f"create tablespace mount location '{location}'")
            yield postgres
        finally:
            postgres("pg_ctl", "--mode=immediate", "stop")
