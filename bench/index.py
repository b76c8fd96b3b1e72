"""Measures what the file index costs at several tree sizes, and prints a Markdown table.

    python -m bench.index DIRECTORY [FILES ...]

Each size has its own one-shard cluster in DIRECTORY/FILES, which is filled on first use and
kept for later runs. It needs root. CPU seconds stay meaningful on a busy machine.
"""

import argparse
import contextlib
import os
import statistics
import time
from pathlib import Path

from bench.big_tree_files import FANOUT, PROJECT_FILES, Tree
from bench.growth_cluster import Cluster
from bench.usage import cpu_s, memory_mb
from cfs.cli.index_calls import ask
from cfs.core.api import admin
from cfs.core.api.reports import Filter
from cfs.fs.node import processes
from cfs.fs.root.reports.service import INDEX_DIRECTORY

REPEATS = 5
QUERIES = {
    "top-users": admin.TopUsers(),
    "top-dirs": admin.TopDirs(),
    "find --name": admin.Find(where=Filter(name="file07.*")),
}


def index_processes(node):
    """Return the pids of the index processes of a metadata node's directory, by name."""
    pids = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            words = os.fsdecode(path.read_bytes()).split("\0")
            if words[-4:-2] == ["cfs.fs.index.worker", str(node / INDEX_DIRECTORY)]:
                pids[words[-2]] = int(path.parent.name)
    return pids


def memory_mib(pid, field):
    return memory_mb(pid, field) * 1e6 / 2**20


def elapsed_s(function, *arguments):
    started = time.monotonic()
    function(*arguments)
    return time.monotonic() - started


def measure(cluster, files):
    """Yield the name and value of each figure."""
    client, node, mount = cluster.admin, cluster.state / "meta1", cluster.mount
    meta = processes.running(node)
    cpu, memory = cpu_s(meta), memory_mib(meta, "RssAnon")
    yield "first build, elapsed s", elapsed_s(ask, client, admin.TopUsers())
    writer, reader = map(index_processes(node).get, ("writer", "reports"))
    yield "first build, CPU s of the metadata node", cpu_s(meta) - cpu
    yield "first build, CPU s of the writer", cpu_s(writer)
    yield "size on disk, MiB", sum(f.stat().st_size for f in node.glob("*/*.parquet")) / 2**20
    cpu = cpu_s(writer)
    for file in (mount / "project000/run00").iterdir():
        os.utime(file)
    cluster.cfs("sync", mount)
    assert ask(client, admin.TopUsers()).total.files == files
    yield f"update after {FANOUT} changes, CPU s of the writer", cpu_s(writer) - cpu
    for name, request in QUERIES.items():
        cpu = cpu_s(reader)
        times = [elapsed_s(ask, client, request) for _ in range(REPEATS)]
        yield f"`{name}`, CPU s", (cpu_s(reader) - cpu) / REPEATS
        yield f"`{name}`, elapsed s", statistics.median(times)
    times = [elapsed_s(cluster.cfs, "admin", "top-users") for _ in range(REPEATS)]
    yield "`top-users` with the start of `cfs`, elapsed s", statistics.median(times)
    yield "peak memory of the writer, MiB", memory_mib(writer, "VmHWM")
    yield "peak memory of queries, MiB", memory_mib(reader, "VmHWM")
    yield "memory added to the metadata node, MiB", memory_mib(meta, "RssAnon") - memory
    yield "load average", os.getloadavg()[0]


def run(directory, files):
    cluster, tree = Cluster(directory / str(files)), Tree(files, with_data=1)
    try:
        cluster.start_filled(lambda: tree.import_projects(cluster.mounts, tree.projects))
        return dict(measure(cluster, files))
    finally:
        cluster.stop()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("files", type=int, nargs="*", default=[30_000, 300_000])
    options = parser.parse_args()
    if any(files <= 0 or files % PROJECT_FILES for files in options.files):
        parser.error(f"the number of files must be a multiple of {PROJECT_FILES}")
    options.directory.mkdir(parents=True, exist_ok=True)
    columns = [run(options.directory.resolve(), files) for files in options.files]
    print("| |", *(f"{files:,} files |" for files in options.files))
    print("|---|" + "---:|" * len(columns))
    for name in columns[0]:
        print(f"| {name} |", *(f"{column[name]:.2f} |" for column in columns))


if __name__ == "__main__":
    main()
