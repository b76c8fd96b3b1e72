"""Measures replication and planned failovers between two sites, nearby and far apart.

    python -m bench.sites [--round-trip-ms 80] [--loss 1] [--links near,bbr,cubic] [--scale 1]

Each site is a network namespace with a metadata node, three storage nodes and a mount. The link
`near` has no delay or loss. Any other name is a TCP congestion control to use over the far link,
which loses packets in both directions. Every file is compared at both sites.
"""

from __future__ import annotations

import argparse
import errno
import hashlib
import itertools
import json
import os
import random
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from bench import links, tables
from bench.mounts import SystemFailedError, run, until
from bench.run import machine
from cfs.core.meta.spreading import SPREAD_XATTR

NEAR = "near"
DIRECTORIES = 32
SMALL_FILES, SMALL_BYTES = 2000, (1 << 10, 128 << 10)
"""The sizes are spread evenly on a logarithmic scale, and the data is incompressible."""
LARGE_FILES, LARGE_BYTES = 2, 64 << 20
CHANGE_BYTES, CHANGE_S = 100_000, 0.25
PERIOD_S, NEVER_S = 2, 3600
PROBE_S = 10
STEP_S = 1800


class Sites:
    """A primary, and a secondary that starts paused."""

    def __init__(self, hosts):
        self.a = links.Cluster(hosts, "site-a", "a")
        self.mounts = {self.a: self._complete(self.a, "a")}
        invitation = hosts.base / "invitation"
        invitation.write_text(self.a.cfs("site", "invite", "site-b"))
        self.b = links.Cluster(hosts, "site-b", "b", "--follow", invitation)
        until(self._pause, "the secondary was not paused", links.START_S)
        self.b.cfs("admin", "set", "site_period_s", NEVER_S)
        self.mounts[self.b] = self._complete(self.b, "b")
        self._rng = random.Random(1)
        self._digests = {}
        os.setxattr(self.mounts[self.a], SPREAD_XATTR, b"1")
        for number in range(DIRECTORIES):
            (self.mounts[self.a] / f"d{number}").mkdir()

    def _complete(self, cluster, host):
        for number in (1, 2, 3):
            cluster.add(host, "storage", f"storage{number}")
        cluster.wait_until_ready(healthy=False)
        return cluster.mount(host, "client")

    def _pause(self):
        with suppress(SystemFailedError):  # the site is still starting
            return self.b.cfs("site", "pause")
        return False

    def write(self, site, size, *, sync=True):
        """Write a new file, in the next directory; return its name."""
        count = len(self._digests)
        name, data = f"d{count % DIRECTORIES}/{site.name}-{count}", self._rng.randbytes(size)
        with (self.mounts[site] / name).open("wb") as file:
            file.write(data)
            file.flush()
            if sync:
                os.fsync(file.fileno())
        self._digests[name] = hashlib.sha256(data).digest()
        return name

    def copy(self, sizes):
        """Write files, then replicate them; return the seconds that the secondary took."""
        for size in sizes:
            self.write(self.a, size, sync=False)
        run("sync", "--file-system", self.mounts[self.a])
        last = self.mounts[self.b] / self.write(self.a, 1)
        self.b.cfs("site", "resume")
        until(last.exists, "the files were not replicated", STEP_S)
        status = json.loads(self.b.cfs("site", "status", "--json"))
        return (status["arrived_ms"] - status["moment_ms"]) / 1000

    def lags(self, seconds):
        """Write steadily; return how long each file took from its `fsync` to the secondary."""
        for site in self.mounts:
            site.cfs("admin", "set", "site_period_s", PERIOD_S)
        waiting, lags, end = [], [], time.monotonic() + seconds
        with ThreadPoolExecutor(1) as pool:

            def write():
                while time.monotonic() < end:
                    waiting.append((self.write(self.a, CHANGE_BYTES), time.monotonic()))
                    time.sleep(CHANGE_S)

            def collect():
                while waiting and (self.mounts[self.b] / waiting[0][0]).exists():
                    lags.append(time.monotonic() - waiting.pop(0)[1])
                return writer.done() and not waiting

            writer = pool.submit(write)
            until(collect, "the secondary did not catch up", STEP_S)
            writer.result()
        return lags

    def fail_over(self, old, new, *command):
        """Swap the roles under a writer; return the command's time and the longest write pause."""
        site, acknowledged = old, []

        def run_command():
            began = time.monotonic()
            new.cfs(*command)
            return time.monotonic() - began

        def write():
            """Write a file where that is possible; return whether the roles have been swapped."""
            nonlocal site
            if running.done():
                running.result()
            try:
                self.write(site, CHANGE_BYTES)
            except OSError as error:
                if error.errno != errno.EROFS:
                    raise
                site = new
                return False
            acknowledged.append(time.monotonic())
            time.sleep(CHANGE_S)
            return site is new and running.done()

        self.write(old, CHANGE_BYTES)
        acknowledged.append(time.monotonic())
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(run_command)
            until(write, f"{new.name} accepted no write", STEP_S)
        return running.result(), max(b - a for a, b in itertools.pairwise(acknowledged))

    def compare(self):
        """Check that both sites have every acknowledged file; return their number."""
        last = self.mounts[self.b] / self.write(self.a, 1)
        until(last.exists, "the secondary did not catch up", STEP_S)
        for site, mount in self.mounts.items():
            for name, digest in self._digests.items():
                if hashlib.sha256((mount / name).read_bytes()).digest() != digest:
                    raise SystemFailedError(f"{name} has wrong contents at {site.name}")
        return len(self._digests)


def measure(link, options):
    """Yield the title and the value of each figure for one link."""
    rng = random.Random(2)
    low, high = SMALL_BYTES
    count = round(SMALL_FILES * options.scale)
    small = [round(low * (high / low) ** rng.random()) for _ in range(count)]
    large = [round(LARGE_BYTES * options.scale)] * LARGE_FILES
    with links.machines("a", "b") as hosts:
        one_way_ms = 0 if link == NEAR else options.round_trip_ms // 2
        hosts.delay(("ab", "ba"), one_way_ms)
        for host, other in ("ab", "ba") if link != NEAR else ():
            hosts.lose(host, options.loss)
            hosts.use_congestion_control(host, other, link)
        probe = hosts.probe("a", "b", PROBE_S)
        yield "round trip, by ping (ms)", probe.round_trip_ms
        yield "one TCP connection (MB/s)", probe.stream_mb_s
        sites = Sites(hosts)
        yield f"initial sync of {count} files, {sum(small) / 1e6:.0f} MB (s)", sites.copy(small)
        yield f"{len(large)} new files, {sum(large) / 1e6:.0f} MB (s)", sites.copy(large)
        lags = sites.lags(options.seconds)
        yield "lag of a file, median (s)", statistics.median(lags)
        yield "lag of a file, longest (s)", max(lags)
        for old, new, *command in (
            (sites.a, sites.b, "failover", "site-b"),
            (sites.b, sites.a, "failback"),
        ):
            seconds, pause_s = sites.fail_over(old, new, *command)
            yield f"`cfs {command[0]}` (s)", seconds
            yield f"write pause of the {command[0]} (s)", pause_s
        yield "files that are equal at both sites", sites.compare()
        yield "load average", os.getloadavg()[1]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--round-trip-ms", type=int, default=80, help="an even number")
    parser.add_argument("--loss", type=float, default=1.0, help="percent, in each direction")
    parser.add_argument("--links", default=f"{NEAR},bbr,cubic")
    parser.add_argument("--scale", type=float, default=1.0, help="of the files to copy")
    parser.add_argument("--seconds", type=float, default=30.0, help="of steady changes")
    options = parser.parse_args()
    if options.round_trip_ms % 2:
        parser.error("--round-trip-ms must be even: each direction has whole milliseconds")
    names, figures = options.links.split(","), {}
    for link in names:
        for title, value in measure(link, options):
            print(f"{link}: {title}: {tables.number(value)}", file=sys.stderr, flush=True)
            figures.setdefault(title, []).append(tables.number(value))
    far = f"{options.round_trip_ms:g} ms, {options.loss:g} % loss"
    head = ["", *("no delay" if link == NEAR else f"{far}, {link}" for link in names)]
    print(f"{machine()}\n")
    print(tables.markdown(head, [[title, *cells] for title, cells in figures.items()]))


if __name__ == "__main__":
    main()
