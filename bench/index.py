"""Measures what the file index costs at several tree sizes, and prints a Markdown table.

    python -m bench.index DIRECTORY [FILES ...]

Each size has its own one-shard cluster in DIRECTORY/state-FILES, which is filled on first use and
kept for later runs. It needs root. CPU seconds stay meaningful on a busy machine.
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

import trio

from bench.big_tree import FANOUT, PROJECT_FILES, fill
from cfs.cli.index_calls import ask
from cfs.core.api import admin
from cfs.core.api.reports import Filter
from cfs.fs.node import processes
from cfs.fs.root.reports.service import INDEX_DIRECTORY

SMALLEST = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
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


def cfs(*words):
    command = [sys.executable, "-m", "cfs.cli.main", *map(str, words)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def cpu_s(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mib(pid, field):
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


def elapsed_s(function, *arguments):
    started = time.monotonic()
    function(*arguments)
    return time.monotonic() - started


def measure(state, mount, files):
    """Yield the name and value of each figure."""
    client, node = state / "admin", state / "meta1"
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
    cfs("sync", mount)
    assert ask(client, admin.TopUsers()).total.files == files
    yield f"update after {FANOUT} changes, CPU s of the writer", cpu_s(writer) - cpu
    for name, request in QUERIES.items():
        cpu = cpu_s(reader)
        times = [elapsed_s(ask, client, request) for _ in range(REPEATS)]
        yield f"`{name}`, CPU s", (cpu_s(reader) - cpu) / REPEATS
        yield f"`{name}`, elapsed s", statistics.median(times)
    times = [elapsed_s(cfs, "admin", "top-users", "--dir", client) for _ in range(REPEATS)]
    yield "`top-users` with the start of `cfs`, elapsed s", statistics.median(times)
    yield "peak memory of the writer, MiB", memory_mib(writer, "VmHWM")
    yield "peak memory of queries, MiB", memory_mib(reader, "VmHWM")
    yield "memory added to the metadata node, MiB", memory_mib(meta, "RssAnon") - memory
    yield "load average", os.getloadavg()[0]


def run(directory, files):
    state, mount = directory / f"state-{files}", directory / "mnt"
    is_new = not state.exists()
    cfs("up", "--state", state, "--mount", mount, "--no-trial", *SMALLEST)
    try:
        if is_new:
            trio.run(fill, state / "admin", 0, files)
        return dict(measure(state, mount, files))
    finally:
        cfs("down", "--state", state)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("files", type=int, nargs="*", default=[30_000, 300_000])
    options = parser.parse_args()
    if any(files <= 0 or files % PROJECT_FILES for files in options.files):
        parser.error(f"the number of files must be a multiple of {PROJECT_FILES}")
    columns = [run(options.directory.resolve(), files) for files in options.files]
    print("| |", *(f"{files:,} files |" for files in options.files))
    print("|---|" + "---:|" * len(columns))
    for name in columns[0]:
        print(f"| {name} |", *(f"{column[name]:.2f} |" for column in columns))


if __name__ == "__main__":
    main()
