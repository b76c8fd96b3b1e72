"""The minimal cluster of `bench.growth`, and the measurement of one job on it."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from typing import NamedTuple

import boto3
from botocore.config import Config

from bench.usage import cpu_s, machine_cpu_s, memory_mb, written_bytes

IDLE_S = 5
QUIET_CORES = 0.08
"""A cluster that uses less than this for a second has finished its background work."""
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


class Cluster:
    """One metadata node, one storage node, and a mount with its S3 gateway."""

    def __init__(self, directory):
        self.directory, self.mount = directory, directory / "mnt"
        self.admin = directory / "state" / "admin"
        self._state = directory / "state"
        self._pids = {}
        self._idle_cores = self._command_cpu_s = self._command_mb = 0

    def start_filled(self, fill):
        """Start from the saved copy of the filled cluster, making that first if there is none."""
        filled = self.directory / "filled"
        self.directory.mkdir(exist_ok=True)
        if self._state.exists():
            self.stop()
            shutil.rmtree(self._state)
        if not filled.exists():
            self._start()
            fill()
            self.settle()
            self.stop()
            self._state.rename(filled)
        self.run("cp", "-a", "--sparse=always", filled, self._state)
        self._start()
        self.settle()
        self._idle_cores = self._cores(IDLE_S)

    def restart(self):
        """Empty the caches of all processes, which would hold a small tree but not a large one."""
        self.stop()
        self._start()

    def stop(self):
        self.cfs("down", "--state", self._state)

    def cfs(self, *arguments):
        return self.run(*CFS, *arguments)

    def run(self, *words):
        """Run a program, note its CPU time and peak memory, and return its output."""
        command = [str(word) for word in words]
        environment = os.environ | {"CFS_DIR": str(self.admin)}
        before, deadline = os.times(), time.monotonic() + TIMEOUT_S
        with (
            tempfile.TemporaryFile() as output,
            subprocess.Popen(command, env=environment, stdout=output) as process,
        ):
            while process.poll() is None:
                self._command_mb = max(self._command_mb, memory_mb(process.pid))
                if time.monotonic() > deadline:
                    process.kill()
                time.sleep(0.05)
            output.seek(0)
            text = output.read().decode()
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)
        after = os.times()
        self._command_cpu_s += after.children_user - before.children_user
        self._command_cpu_s += after.children_system - before.children_system
        return text

    def measure(self, work, job, *arguments):
        """Return the cost of a job, including the background work that follows it."""
        self.settle()
        peaks, done = [sum(map(memory_mb, self._pids.values()))], threading.Event()

        def sample():
            while not done.wait(0.2):
                peaks.append(sum(map(memory_mb, self._pids.values())))

        threading.Thread(target=sample, daemon=True).start()
        self._command_mb, began, before = 0, time.monotonic(), self._cpu_s()
        written = written_bytes(self._pids["meta1"])
        others_s = machine_cpu_s() - time.process_time() - before
        try:
            job(*arguments)
            self.settle()
        finally:
            done.set()
        after, elapsed_s = self._cpu_s(), time.monotonic() - began
        used_s = after - before - self._idle_cores * elapsed_s
        others_s = machine_cpu_s() - time.process_time() - after - others_s
        written = written_bytes(self._pids["meta1"]) - written
        return Cost(
            work, max(0, used_s), max(peaks) + self._command_mb, written / 1e6, others_s / elapsed_s
        )

    def settle(self):
        wait_until(lambda: self._cores(1) < QUIET_CORES, "the cluster is still busy")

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

    def _start(self):
        self.cfs(
            "up",
            "--state",
            self._state,
            "--mount",
            self.mount,
            "--meta",
            1,
            "--storage",
            1,
            "--profile",
            "1+0",
            "--shards",
            1,
            "--no-trial",
        )
        files = self._state.glob("*/run.pid")
        self._pids = {file.parent.name: int(file.read_text().split()[0]) for file in files}

    def _cores(self, seconds):
        before = self._cpu_s()
        time.sleep(seconds)
        return (self._cpu_s() - before) / seconds

    def _cpu_s(self):
        return sum(map(cpu_s, self._pids.values())) + self._command_cpu_s


def wait_until(condition, failure):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(failure)
        time.sleep(0.5)
