"""Measures how the CPU time and memory of common jobs grow with the number of files. Needs root.

Each size gets two clusters of one metadata node, one storage node and a mount: one with a tree, and
one with a single directory. CPU time covers these processes and the command, less their idle use.
The exit status is 1 if a job fails, or if its cost grows over 1.5 times as fast as its work.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

from bench.growth_cluster import Cluster, Cost
from bench.growth_files import FAN_OUT
from bench.growth_jobs import JOBS, LAYOUTS

GROWTH_MAX = 1.5
RESOLUTION_S = 0.2
"""Smaller CPU times are mostly noise, and are rounded up to this before they are compared."""
FILES_MIN = 1000


def main():
    options = parse_options()
    sizes = sorted(set(options.sizes))
    jobs = [job for job in JOBS if not options.jobs or {job.name, job.layout} & set(options.jobs)]
    directory = (options.keep or Path(tempfile.mkdtemp(prefix="cfs-growth-"))).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    results = directory / "results.jsonl"
    results.touch()
    for files, layout in () if options.table else itertools.product(sizes, LAYOUTS):
        if chosen := [job for job in jobs if job.layout == layout]:
            run_jobs(Cluster(directory / f"{layout}-{files}"), files, chosen, results)
    passed = print_table(jobs, sizes, load(results))
    if not options.keep:
        shutil.rmtree(directory)
    return int(not passed)


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m bench.growth", description=__doc__)
    parser.add_argument("sizes", type=int, nargs="*", default=[10_000, 100_000, 1_000_000])
    parser.add_argument(
        "--jobs",
        nargs="+",
        choices=[*LAYOUTS, *(job.name for job in JOBS)],
        help="run only these jobs, or the jobs of these layouts",
    )
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="DIR",
        help="save each result and the filled clusters here, and reuse them in later runs",
    )
    parser.add_argument("--table", action="store_true", help="only print the results in --keep")
    options = parser.parse_args()
    if any(size < FILES_MIN or size % FAN_OUT for size in options.sizes):
        parser.error(f"a size must be a multiple of {FAN_OUT}, and at least {FILES_MIN}")
    if options.table and not options.keep:
        parser.error("--table needs --keep")
    return options


def run_jobs(cluster, files, jobs, results):
    """Run the jobs of one layout, and append each result to a file. A failure has no cost."""
    layout = LAYOUTS[jobs[0].layout](cluster, files)
    try:
        cluster.start_filled(layout.fill)
        for job in jobs:
            try:
                cost = getattr(layout, job.name)()._asdict()
            except Exception:  # noqa: BLE001 - the other jobs still run
                traceback.print_exc()
                cost = None
            line = json.dumps({"job": job.name, "files": files, "cost": cost})
            with results.open("a") as file:
                print(line, file=file)
            print(line, file=sys.stderr)
    finally:
        cluster.stop()


def load(results):
    """Return the latest cost of each job at each size."""
    rows = map(json.loads, results.read_text().splitlines())
    return {(row["job"], row["files"]): row["cost"] and Cost(**row["cost"]) for row in rows}


def print_table(jobs, sizes, results):
    """Print the results in Markdown; return whether they are complete and within the limit."""
    print("| Job |", *(f"{size:,} files |" for size in sizes), "Growth |")
    print("|---" * (len(sizes) + 2) + "|")
    passed = True
    for job in jobs:
        costs = [cost for size in sizes if (cost := results.get((job.name, size)))]
        factor = max(itertools.starmap(growth, itertools.pairwise(costs)), default=0)
        cells = (f"{cell(results, (job.name, size))} |" for size in sizes)
        print(f"| {job.title} |", *cells, f"{factor:.2f} |" if factor else "|")
        passed &= len(costs) == len(sizes) and factor <= GROWTH_MAX
    return passed


def cell(results, key):
    if cost := results.get(key):
        return f"{cost.cpu_s:.1f} s, {cost.memory_mb:.0f} MB"
    return "failed" if key in results else "not run"


def growth(small, large):
    """Return how many times faster than its work a job's CPU time or memory has grown."""
    cpu = max(large.cpu_s, RESOLUTION_S) / max(small.cpu_s, RESOLUTION_S)
    return max(cpu, large.memory_mb / small.memory_mb) * small.work / large.work


if __name__ == "__main__":
    sys.exit(main())
