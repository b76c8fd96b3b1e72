"""Imports millions of files through several mounts, and measures the cluster that holds them.

Each result is appended to DIRECTORY/results.jsonl. After an interruption, the same command goes on
with the import, or repeats the one step that had not ended. A step that fails is tried again by the
next run, and makes the exit status 1. Needs root.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import shutil
import signal
import sys
import time
import traceback
from collections import Counter
from pathlib import Path

from bench.big_tree_files import DATA_BYTES_MAX, FANOUT, PROJECT_FILES, Tree
from bench.big_tree_steps import TITLES, Steps, with_prerequisites
from bench.growth_cluster import Cluster

TIMEOUT_S = 6 * 3600
FILE_BYTES = 1900
DATA_FILE_BYTES = 1500 + 4 * DATA_BYTES_MAX
"""The disk space planned for every file, and also for one with data, with all copies."""
SPARE_BYTES = 2 << 30
"""The index and the metadata backup stop when less than 1 GiB is free."""
SPARE_SHARE = 0.02
"""The nodes reserve one percent of the disk."""
SHAPE = ("files", "mounts", "shards", "with_data")


class Results:
    """The file of results. Its first line has the options, and each other line one step."""

    def __init__(self, path, shape):
        self._file = path.open("a+")
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            sys.exit(f"another run is using {path.parent}; wait for it, or stop it")
        self._file.truncate(path.read_bytes().rfind(b"\n") + 1)  # a full disk cuts a line short
        self.rows = [json.loads(line) for line in path.read_text().splitlines()]
        if not self.rows:
            self.add("options", shape)
        if self.rows[0] != {"step": "options"} | shape:
            self.close()
            sys.exit(f"{path} is from a run with {self.rows[0]}; use those, or another directory")

    def close(self):
        self._file.close()

    def add(self, step, figures):
        self.rows.append({"step": step} | figures)
        print(json.dumps(self.rows[-1]), file=self._file, flush=True)
        os.fsync(self._file.fileno())

    def of(self, step):
        return [row for row in self.rows if row["step"] == step and "error" not in row]

    def imported(self):
        return sum(row["work"] for row in self.of("import"))


def main():
    options = parse_options()
    directory, tree = options.directory.resolve(), Tree(options.files, options.with_data)
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / "results.jsonl"
    if not path.exists():
        require_space(directory, tree, tree.files)
    results = Results(path, {name: getattr(options, name) for name in SHAPE})
    steps = [step for step in TITLES if step in options.steps and not results.of(step)]
    if steps:
        require_space(directory, tree, tree.files - results.imported())
        cluster = Cluster(
            directory, shards=options.shards, mounts=options.mounts, timeout_s=TIMEOUT_S
        )
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        try:
            run(cluster, tree, steps, results)
        except KeyboardInterrupt:
            print("interrupted; the same command resumes", file=sys.stderr)
        finally:
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, signal.SIG_IGN)
            try:
                Steps(cluster, tree).stop_copies()
            finally:
                cluster.stop()
    results.close()
    print_table(tree, results)
    return int(not all(map(results.of, options.steps)))


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m bench.big_tree", description=__doc__)
    parser.add_argument("directory", type=Path, help="for the cluster, its backups and the results")
    parser.add_argument("files", type=int, nargs="?", default=10_000_000)
    parser.add_argument("--mounts", type=int, default=3, choices=range(1, 17), metavar="COUNT")
    parser.add_argument("--shards", type=int, default=8, choices=range(1, 129), metavar="COUNT")
    parser.add_argument(
        "--with-data",
        type=int,
        default=10,
        choices=range(FANOUT + 1),
        metavar="PERCENT",
        help=f"the share of files that have up to {DATA_BYTES_MAX} bytes; the others are empty",
    )
    parser.add_argument(
        "--steps",
        nargs="+",
        default=list(TITLES),
        choices=TITLES,
        metavar="STEP",
        help=f"what to measure after the import, of: {', '.join(TITLES)}; the default is all",
    )
    options = parser.parse_args()
    options.steps = with_prerequisites(options.steps)
    if options.files <= 0 or options.files % PROJECT_FILES:
        parser.error(f"the number of files must be a multiple of {PROJECT_FILES}")
    if os.geteuid():
        parser.error("the files belong to several users: run this as root")
    return options


def require_space(directory, tree, files):
    """Exit unless the disk can take this many more files."""
    disk = shutil.disk_usage(directory)
    needed = files * (FILE_BYTES + DATA_FILE_BYTES * tree.with_data / FANOUT)
    needed += SPARE_BYTES + SPARE_SHARE * disk.total
    if disk.free < needed:
        sys.exit(
            f"{directory} has {disk.free / 1e9:.1f} GB free, and {files:,} more files need "
            f"{needed / 1e9:.1f} GB; free some space, or choose another disk"
        )


def run(cluster, tree, names, results):
    cluster.restart()  # a run that was killed has left its cluster running
    remaining = tree.projects[results.imported() // PROJECT_FILES :]
    for at in range(0, len(remaining), len(cluster.mounts)):
        projects = remaining[at : at + len(cluster.mounts)]
        require_space(cluster.directory, tree, len(projects) * PROJECT_FILES)
        work = len(projects) * PROJECT_FILES
        cost = cluster.measure(work, tree.import_projects, cluster.mounts, projects, settle=False)
        results.add("import", cost._asdict())
        _say(
            f"{results.imported():,} files, {work / cost.elapsed_s:,.0f} a second, "
            f"{cost.cpu_s / work * 1e6:.0f} µs of CPU each, {cost.memory_mb:.0f} MB"
        )
    steps = Steps(cluster, tree)
    steps.stop_copies()
    for name in names:
        _say(TITLES[name])
        try:
            results.add(name, getattr(steps, name)())
        except Exception as error:  # noqa: BLE001 - the other steps still run
            traceback.print_exc()
            results.add(name, {"error": repr(error)})
            steps.stop_copies()
            cluster.restart()


def print_table(tree, results):
    """Print the results so far in Markdown."""
    rounds = results.of("import")
    tenth = max(1, len(rounds) // 10)
    parts = {"import": rounds, "its first": rounds[:tenth], "its last": rounds[-tenth:]}
    rows = {f"{name} {sum(r['work'] for r in part):,} files": part for name, part in parts.items()}
    rows |= {title: results.of(name) for name, title in TITLES.items()}
    print(f"| {tree.files:,} files | Elapsed s | CPU s | of the metadata node | Peak MB | Size |")
    print("|---|---:|---:|---:|---:|---|")
    for title, part in rows.items():
        if not part:
            print(f"| {title} | no result | | | | |")
            continue
        total = Counter()
        for row in part:
            total.update(elapsed=row["elapsed_s"], cpu=row["cpu_s"])
            total.update(meta=row["by_process"].get("meta1", 0))
        sizes = ", ".join(f"{k} {n / 1e6:,.1f} MB" for k, n in part[0].get("bytes", {}).items())
        times = (f"{seconds:,.1f}" for seconds in total.values())
        peak = f"{max(row['memory_mb'] for row in part):.0f}"
        print("|", " | ".join((title, *times, peak, sizes)), "|")


def _say(text):
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
