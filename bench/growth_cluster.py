"""The minimal cluster of the benchmarks with many files, and the measurement of one job on it."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from collections import Counter
from typing import NamedTuple

import boto3
from botocore.config import Config

from bench.usage import children, cpu_s, machine_cpu_s, memory_mb, written_bytes
from cfs.fs.kv import examine
from cfs.fs.node import processes
from cfs.fs.node.configuration import FILE_NAME

IDLE_S = 5
QUIET_CORES = 0.08
"""A cluster that uses less than this for a second has finished its background work."""
SAMPLE_S = 0.5
TIMEOUT_S = 1800
CFS = (sys.executable, "-m", "cfs.cli.main")


class Cost(NamedTuple):
    work: int
    cpu_s: float
    memory_mb: float
    written_mb: float
    """The bytes that the metadata node passed to write calls."""
    other_cores: float | None = None
    """The load of the rest of the machine meanwhile, which can inflate the job's CPU time."""
    elapsed_s: float | None = None
    """The duration of the job itself, without the background work."""
    by_process: dict[str, float] | None = None
    """The CPU seconds of each daemon and of the commands, including their idle use."""


class Cluster:
    """One metadata node, one storage node, and mounts, of which the first has an S3 gateway.

    With a `primary`, it is that cluster's secondary site, and its measurements cover both sites.
    """

    def __init__(self, directory, *, shards=1, mounts=1, timeout_s=TIMEOUT_S, primary=None):
        self.directory, self.mount = directory, directory / "mnt"
        self.mounts = [self.mount, *(directory / f"mnt{n}" for n in range(2, mounts + 1))]
        self.state = directory / "state"
        self.admin = self.state / "admin"
        self.name = "secondary" if primary else "local"
        self._shards, self._timeout_s, self._primary = shards, timeout_s, primary
        self._pids = {}
        self._idle_cores = self._command_mb = 0

    def another(self, name, *, follows=False):
        """Return a cluster in a subdirectory, with the same shards and one mount."""
        return Cluster(
            self.directory / name,
            shards=self._shards,
            timeout_s=self._timeout_s,
            primary=self if follows else None,
        )

    def start_filled(self, fill):
        """Start from the saved copy of the filled cluster, making that first if there is none."""
        filled = self.directory / "filled"
        self.directory.mkdir(exist_ok=True)
        if self.state.exists():
            self.stop()
            shutil.rmtree(self.state)
        if not filled.exists():
            self.start()
            fill()
            self.settle()
            self.stop()
            self.state.rename(filled)
        self.run("cp", "-a", "--sparse=always", filled, self.state)
        self.start()
        self.settle()
        self._idle_cores = self._cores(IDLE_S)

    def restart(self):
        """Empty the caches of all processes, which would hold a small tree but not a large one."""
        self.stop()
        self.start()

    def start(self):
        """Create the cluster, or start all its processes again."""
        shape = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", self._shards)
        site = ("--name", self.name, *self._invitation())
        self.cfs("up", "--state", self.state, "--mount", self.mount, *shape, *site, "--no-trial")
        for mount in self.mounts[1:]:
            self._add_mount(mount)
        files = self.state.glob(f"*/{processes.PID_FILE}")
        self._pids = {file.parent.name: int(file.read_text().split()[0]) for file in files}

    def stop(self):
        self._pids = {}
        if self.state.exists():
            self.cfs("down", "--state", self.state)

    def remove(self):
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def unmount(self):
        for mount in self.mounts:
            self.cfs("umount", mount)
        self._pids = {name: pid for name, pid in self._pids.items() if "client" not in name}

    def crash(self):
        """Stop the cluster, but kill the metadata node."""
        self.unmount()
        os.kill(self._pids["meta1"], signal.SIGKILL)
        self.stop()

    def cfs(self, *arguments):
        return self.run(*CFS, *arguments)

    def run(self, *words):
        """Run a program, note its peak memory, and return its output."""
        command = [str(word) for word in words]
        environment = os.environ | {"CFS_DIR": str(self.admin)}
        deadline = time.monotonic() + self._timeout_s
        with (
            tempfile.TemporaryFile() as output,
            subprocess.Popen(command, env=environment, stdout=output) as process,
        ):
            try:
                while process.poll() is None and time.monotonic() < deadline:
                    self._command_mb = max(self._command_mb, memory_mb(process.pid))
                    time.sleep(0.05)
            finally:
                process.kill()
            output.seek(0)
            text = output.read().decode()
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)
        return text

    def measure(self, work, job, *arguments, settle=True):
        """Return the cost of a job; with `settle`, also of the background work that follows it."""
        if settle and self._pids:
            self.settle()
        peaks, done = [self._memory_mb()], threading.Event()

        def sample():
            while not done.wait(SAMPLE_S):
                peaks.append(self._memory_mb())

        threading.Thread(target=sample, daemon=True).start()
        self._command_mb, began, before = 0, time.monotonic(), self._cpu_s()
        written, others_s = self._written(), machine_cpu_s() - time.process_time()
        try:
            job(*arguments)
            job_s = time.monotonic() - began
            if settle:
                self.settle()
        finally:
            done.set()
        used, elapsed_s = self._cpu_s() - before, time.monotonic() - began
        others_s = machine_cpu_s() - time.process_time() - used.total() - others_s
        return Cost(
            work=work,
            cpu_s=max(0, used.total() - self._idle_cores * elapsed_s),
            memory_mb=max(*peaks, self._memory_mb()) + self._command_mb,
            written_mb=(self._written() - written) / 1e6,
            other_cores=others_s / elapsed_s,
            elapsed_s=job_s,
            by_process={name: round(seconds, 2) for name, seconds in used.items()},
        )

    def settle(self):
        """Wait for the background work, of which the check after a start may use little CPU."""

        def is_quiet():
            is_checking = (self.state / "meta1" / "state" / examine.PROGRESS).exists()
            return self._cores(1) < QUIET_CORES * len(self.mounts) and not is_checking

        wait_until(is_quiet, "the cluster is still busy", self._timeout_s)

    def list_keys(self, bucket, count):
        """List the first keys of a bucket. boto3 only signs: its parser is slower than the job."""
        key = json.loads((self.admin / "s3-key.json").read_text())
        s3 = boto3.client(
            "s3",
            endpoint_url=key["address"],
            region_name="us-east-1",
            aws_access_key_id=key["access"],
            aws_secret_access_key=key["secret"],
            config=Config(signature_version="s3v4"),
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        query, last = {"Bucket": bucket}, ""
        for start in range(0, count, 1000):
            query["MaxKeys"] = min(1000, count - start)
            url = s3.generate_presigned_url("list_objects_v2", query)
            with opener.open(url, timeout=TIMEOUT_S) as response:
                page = response.read().decode()
            keys = [urllib.parse.unquote(key) for key in re.findall("<Key>([^<]*)", page)]
            if len(set(keys)) != query["MaxKeys"] or keys != sorted(keys) or keys[0] <= last:
                raise ValueError(f"the page after key {start} of {bucket} is wrong")
            last = keys[-1]
            query["ContinuationToken"] = "".join(re.findall("<NextContinuationToken>([^<]*)", page))

    def _invitation(self):
        """Return the options of `cfs up` that create a secondary site, if this is a new one."""
        if self._primary is None or self.state.exists():
            return ()
        self.directory.mkdir(exist_ok=True)
        file = self.directory / "invitation"
        file.write_text(self._primary.cfs("site", "invite", self.name))
        return "--follow", file

    def _add_mount(self, mount):
        name = mount.name.replace("mnt", "client")  # cfs down stops the clients by this name
        home = self.state / name
        if not (home / FILE_NAME).exists():
            shutil.rmtree(home, ignore_errors=True)
            token = self.cfs("node", "token", "--role", "client").strip()
            unique = f"{name}-{os.getpid()}"  # an interrupted join may have taken the name
            self.cfs("node", "join", "--dir", home, "--name", unique, "--token", token)
        mount.mkdir(exist_ok=True)
        self.cfs("mount", "--dir", home, mount)

    def _cores(self, seconds):
        before = self._cpu_s()
        time.sleep(seconds)
        return (self._cpu_s() - before).total() / seconds

    def _cpu_s(self):
        """Return the CPU time so far of each daemon, and of the commands that have ended."""
        used = Counter({name: cpu_s(pid) for name, pid in self._daemons().items()})
        for pid in self._helpers():
            with contextlib.suppress(OSError):
                used["meta1"] += cpu_s(pid)
        used["commands"] = sum(os.times()[2:4])
        return used

    def _memory_mb(self):
        total = 0
        for pid in (*self._daemons().values(), *self._helpers()):
            with contextlib.suppress(OSError):
                total += memory_mb(pid)
        return total

    def _daemons(self):
        others = self._primary._pids if self._primary else {}  # noqa: SLF001
        return self._pids | {f"primary {name}": pid for name, pid in others.items()}

    def _written(self):
        return written_bytes(self._pids["meta1"]) if self._pids else 0

    def _helpers(self):
        """Return the metadata node's children: those of the index, and the check after a crash."""
        return children(self._pids["meta1"]) if self._pids else []


def wait_until(condition, failure, timeout_s=TIMEOUT_S):
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(failure)
        time.sleep(0.5)
