"""Measures the rows of the comparison of S3 servers, and formats their tables.

All servers get the same requests. A row's result is its rate, and the CPU milliseconds that the
server's processes use for each unit, beyond those that they use when idle.
"""

from __future__ import annotations

import os
import random
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass

from bench import tables
from bench.mounts import SystemFailedError
from bench.s3_client import MIB, Bucket, at_once, send
from bench.s3_servers import wait_for
from bench.usage import family_cpu_s

CONNECTIONS = 16
SMALL, MEDIUM, LARGE, PART = 4096, 256 * 1024, 32 * MIB, 8 * MIB
SERIAL_COUNT, PARALLEL_COUNT, MEDIUM_COUNT, LISTED_COUNT = 100, 320, 40, 1000
IDLE = "idle, ms per second"
STARTUP_S = 3
"""The time that a server gets to finish the background work of its start."""
QUIET_S, QUIET_SHARE, DEFERRED_S = 0.1, 0.1, 3
"""A row ends after `QUIET_S` with less than this share of a core above idle, or `DEFERRED_S`."""


@dataclass(frozen=True)
class Objects:
    """Objects under one prefix. Each one has its own incompressible bytes in each generation."""

    bucket: Bucket
    prefix: str
    count: int
    size: int = SMALL
    generation: int = 0

    def keys(self):
        order = random.Random(self.prefix).sample(range(1 << 32), self.count)
        return [f"{self.prefix}/{number:08x}" for number in order]

    def content(self, key):
        seeded = random.Random(f"{key} {self.generation}")
        sizes = (min(MIB, self.size - at) for at in range(0, self.size, MIB))
        return b"".join(map(seeded.randbytes, sizes))

    def puts(self, *, signed=False):
        return [self.bucket.request("PUT", k, self.content(k), signed=signed) for k in self.keys()]

    def gets(self):
        return [self.bucket.request("GET", key, content=self.content(key)) for key in self.keys()]

    def heads(self):
        return [self.bucket.request("HEAD", key, size=self.size) for key in self.keys()]

    def deletes(self):
        return [self.bucket.request("DELETE", key) for key in self.keys()]


class Round:
    """One round of one started server."""

    def __init__(self, server, admin, user, scale):
        def objects(bucket, prefix, count, *more):
            least = CONNECTIONS if count >= PARALLEL_COUNT else 1
            return Objects(bucket, prefix, max(least, round(count * scale)), *more)

        self._server, self._buckets = server, (admin, user)
        self._results, self._idle_share = {}, 0.0
        self._plain, self._signed = (
            {
                1: objects(admin, f"{kind}-serial", SERIAL_COUNT),
                CONNECTIONS: objects(admin, f"{kind}-parallel", PARALLEL_COUNT),
            }
            for kind in ("plain", "signed")
        )
        self._of_user = objects(user, "plain", PARALLEL_COUNT)
        self._medium = objects(admin, "medium", MEDIUM_COUNT, MEDIUM)
        self._listed = objects(admin, "listed", LISTED_COUNT)
        self._replaced = objects(admin, "listed", PARALLEL_COUNT, SMALL, 1)
        size = max(1, round(LARGE * scale / MIB)) * MIB
        self._large = [Objects(admin, f"large-{n}", 1, size) for n in range(3)]

    def measure(self, idle_s):
        """Return the rate and the CPU time of each row."""
        probes = [Objects(bucket, "probe", 1, MIB) for bucket in self._buckets]
        for probe in probes:
            wait_for(*probe.puts())
        self._idle(idle_s)
        self._writes()
        self._server.restart()
        for probe in probes:
            wait_for(*probe.gets())
        self._settle()
        self._reads()
        for connections, objects in self._plain.items():
            self._requests("DELETE of 4 KiB", objects.deletes(), connections)
            self._list(objects, [])
        return self._results

    def _idle(self, seconds):
        time.sleep(STARTUP_S)
        self._settle()
        self._idle_share = self._share(seconds)
        self._results[IDLE] = {"cpu_ms": self._idle_share * 1000}

    def _writes(self):
        for connections, objects in self._plain.items():
            self._requests("PUT of 4 KiB", objects.puts(), connections)
        for connections, objects in self._signed.items():
            self._requests("PUT of 4 KiB, signed payload", objects.puts(signed=True), connections)
        self._requests("PUT of 4 KiB, user's key", self._of_user.puts(), CONNECTIONS)
        _send(self._listed.puts(), CONNECTIONS)
        self._settle()
        self._requests("PUT of 4 KiB, overwrite", self._replaced.puts(), CONNECTIONS)
        self._requests("PUT of 256 KiB", self._medium.puts(), 1)
        plain, signed, in_parts = self._large
        mib = plain.size / MIB
        self._requests("large PUT, MiB", plain.puts(), 1, mib)
        self._requests("large PUT, signed payload, MiB", signed.puts(signed=True), 1, mib)
        (key,) = in_parts.keys()
        body = in_parts.content(key)
        parts = [body[at : at + PART] for at in range(0, len(body), PART)]
        self._row("multipart PUT, MiB (1)", mib, at_once, in_parts.bucket.upload, [key], [parts])

    def _reads(self):
        """Each first read has objects of its own, which no request has touched since the start."""
        for connections, objects in self._plain.items():
            self._requests("first GET of 4 KiB", objects.gets(), connections)
        self._requests("first GET of 4 KiB, user's key", self._of_user.gets(), CONNECTIONS)
        for connections, objects in self._signed.items():
            self._requests("first HEAD", objects.heads(), connections)
        listed = self._listed
        for name in ("first LIST", "repeated LIST"):
            arguments = [listed], [sorted(listed.keys())]
            self._row(
                f"{name}, 1,000 keys (1)", listed.count / 1000, at_once, self._list, *arguments
            )
        self._requests("first GET of 256 KiB", self._medium.gets(), 1)
        gets = [request for objects in self._large for request in objects.gets()]
        self._requests("large GET, MiB", gets, 1, self._large[0].size / MIB)
        _send(self._replaced.gets(), CONNECTIONS)
        self._settle()

    def _list(self, objects, expected):
        if (found := objects.bucket.keys(f"{objects.prefix}/")) != expected:
            raise SystemFailedError(
                f"the listing of {objects.prefix}/ is wrong: "
                f"it has {len(found)} keys, and should have {len(expected)}"
            )

    def _requests(self, name, requests, connections, units=1):
        self._row(f"{name} ({connections})", units * len(requests), _send, requests, connections)

    def _row(self, name, units, load, *arguments):
        """Measure a call of `load`, which returns its duration."""
        began, before = self._clocks()
        rate = units / load(*arguments)
        self._settle()
        ended, after = self._clocks()
        cpu_ms = (after - before - self._idle_share * (ended - began)) * 1000 / units
        self._results[name] = {"rate": rate, "cpu_ms": cpu_ms}
        print(f"  {name}: {rate:.1f} per second, {cpu_ms:.2f} ms", file=sys.stderr, flush=True)

    def _settle(self):
        """Wait for the work that the server does after its responses."""
        deadline = time.monotonic() + DEFERRED_S
        while self._share(QUIET_S) > self._idle_share + QUIET_SHARE and time.monotonic() < deadline:
            pass

    def _share(self, seconds):
        began, before = self._clocks()
        time.sleep(seconds)
        ended, after = self._clocks()
        return (after - before) / (ended - began)

    def _clocks(self):
        cpu_s = family_cpu_s(self._server.pids())
        return time.monotonic(), cpu_s


def _send(requests, connections):
    return at_once(send, [requests[first::connections] for first in range(connections)])


def run_rounds(servers, options):
    """Return the results of each server's rounds by its label, and the failures.

    Each round begins with the next server. A server that fails is left out altogether.
    """
    runs, failures = {server.label: [] for server in servers}, {}
    for number in range(options.rounds):
        first = number % len(servers)
        for server in servers[first:] + servers[:first]:
            if server.label in failures:
                continue
            load = os.getloadavg()[0]
            print(f"round {number + 1}: {server.label}, load {load:.1f}", file=sys.stderr)
            try:
                measured = Round(server, *server.start(), options.scale).measure(options.idle)
                runs[server.label].append(measured)
            except (SystemFailedError, OSError, subprocess.TimeoutExpired) as error:
                failures[server.label] = str(error)
                del runs[server.label]
                print(f"  failed: {error}", file=sys.stderr)
            finally:
                server.stop()
    return runs, failures


def report(runs):
    """Format the medians, and the ratios of the first server to each other one."""
    first, *others = runs
    sections = []
    for field, title in (("rate", "Rate per second"), ("cpu_ms", "CPU time, ms")):
        medians, ratios = [], []
        for row in (row for row, result in runs[first][0].items() if field in result):
            values = {label: [one[row][field] for one in runs[label]] for label in runs}
            medians.append([row, *(tables.number(statistics.median(v)) for v in values.values())])
            ratios.append([row, *(_ratio(values[first], values[other]) for other in others)])
        sections.append(tables.markdown([title, *runs], medians))
        if others:
            head = [title.removesuffix(", ms"), *(f"{first} / {other}" for other in others)]
            sections.append(tables.markdown(head, ratios))
    return "\n".join(sections)


def _ratio(ones, others):
    if min(*ones, *others) <= 0:  # a short row can use less CPU time than the idle estimate
        return "-"
    mean, error = tables.paired_ratio(list(zip(ones, others, strict=True)))
    return tables.number(mean) + (f" ± {tables.number(error)}" if len(ones) > 1 else "")
