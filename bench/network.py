"""Runs the rows of `bench.run` with and without a delay between all machines.

    python -m bench.network [--round-trip-ms 1] [--rounds 3] [--scale 0.25] [--only ROW,ROW]

Three servers, each with a metadata and a storage node, and one client are network namespaces. Every
run starts a new cluster. The filter takes whole milliseconds, so one direction of each pair has all
the delay; for the client it is the direction of reads. It passes the filter also without a delay.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import statistics
import sys
from contextlib import ExitStack
from pathlib import Path

from bench import links, tables
from bench.mounts import Cfs
from bench.run import machine, run_rounds, runs_of

SERVERS, CLIENT = ("a", "b", "c"), "d"
PROBE_S = 2


class Networked(Cfs):
    """A fresh cluster whose machines are `round_trip_ms` apart, beyond the links' own delay."""

    def __init__(self, state, round_trip_ms):
        self.key, self.label = f"cfs-{round_trip_ms:g}", f"{round_trip_ms:g} ms added"
        super().__init__(state, state)
        self.probes = []
        self._round_trip_ms = round_trip_ms
        self._running = ExitStack()
        self._cluster = None

    def start(self):
        hosts = self._running.enter_context(links.machines(*SERVERS, CLIENT))
        self._cache = hosts.base / "cache"
        hosts.delay(itertools.combinations((*SERVERS, CLIENT), 2), self._round_trip_ms)
        self.probes.append(hosts.probe(SERVERS[0], CLIENT, PROBE_S))
        self._cluster = cluster = links.Cluster(hosts, "bench", SERVERS[0])
        for number, server in enumerate(SERVERS, 1):
            if number > 1:
                cluster.add(server, "meta", f"meta{number}")
            cluster.add(server, "storage", f"storage{number}")
        cluster.wait_until_ready()
        return cluster.mount(CLIENT, "client")

    def another(self, number, *options):
        mount = self._cluster.mount(CLIENT, f"client{number}", *options)
        self._cluster.pids[mount.name] = self._cluster.pids[f"client{number}"]
        return mount

    def pids(self):
        return self._cluster.pids

    def stop(self):
        self._running.close()


def table(systems, records):
    """Format the medians without and with the delay, and their ratio."""
    runs = runs_of(systems, records)
    near, far = (tables.medians(runs.get(system.key, [])) for system in systems)
    figures = {
        title: [statistics.median(probe[index] for probe in s.probes) for s in systems]
        for index, title in enumerate(("round trip, by ping (ms)", "one TCP connection (MB/s)"))
    }
    for row in near:
        figures[f"{row} ({'MB/s' if row in tables.BULK else '/s'})"] = [near[row], far.get(row)]
    lines = [
        [title, *map(tables.number, (one, other, tables.ratio(other, one)))]
        for title, (one, other) in figures.items()
    ]
    return tables.markdown(["row", *(system.label for system in systems), "ratio"], lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--round-trip-ms", type=int, default=1, help="the delay to add")
    parser.add_argument("--state", type=Path, default=Path(".state"), help="for bench/runs.json")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=0.25)
    parser.add_argument("--seconds", type=int, default=3, help="of a fio job; pgbench takes twice")
    parser.add_argument("--only", default=",".join(tables.ROWS), help="rows of bench.run")
    parser.set_defaults(clients=1, minutes=math.inf)
    options = parser.parse_args()
    if unknown := set(options.only.split(",")) - set(tables.ROWS):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; known: {', '.join(tables.ROWS)}")
    if options.round_trip_ms <= 0 or options.rounds < 1:
        parser.error("--round-trip-ms and --rounds must be above 0")
    options.only, options.file_scale = tables.with_needs(options.only.split(",")), options.scale
    (options.state / "bench").mkdir(parents=True, exist_ok=True)
    systems = [Networked(options.state, delay) for delay in (0, options.round_trip_ms)]
    records, failed = run_rounds(systems, options)
    if failed:
        sys.exit(json.dumps(failed))
    print(f"{machine()} Rounds: {options.rounds}, with `{records[0]['sizes']}`.\n")
    print(table(systems, records))
    print(tables.probe_table(records, {system.key: system.label for system in systems}))


if __name__ == "__main__":
    main()
