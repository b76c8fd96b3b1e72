"""The child process of the file index: `python -m cfs.fs.index.worker DIRECTORY NAME`.

It reads tasks from standard input and writes replies to standard output. It is given no keys,
yields CPU and memory to the metadata node, and ends when that node closes the pipe or dies.
"""

from __future__ import annotations

import contextlib
import os
import resource
import select
import shutil
import signal
import sys
import threading
from pathlib import Path
from typing import assert_never

import duckdb
import msgspec

from cfs.core.errors import CfsError, Refused
from cfs.fs.index import database, queries, sandbox, tasks
from cfs.fs.index.writer import Writer

NICENESS = 5
GROWTH_BYTES_MAX = 4 * database.MEMORY_BYTES
"""The hard limit on allocations, because DuckDB's own limit does not cover large values."""
ERROR_LENGTH_MAX = 2000


def main(directory: str, name: str) -> None:
    """Serve tasks until the parent is gone."""
    _limit_resources()
    os.chdir(directory)  # DuckDB would expand glob characters in an absolute path
    spill = f"spill-{name}"
    shutil.rmtree(spill, ignore_errors=True)  # left by a killed predecessor
    replies = os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # SQL can make DuckDB print
    duckdb.default_connection().close()  # its threads would stay outside the sandbox
    for mechanism in sandbox.confine(Path.cwd()):
        sys.stderr.write(f"the index runs without {mechanism}, which this system does not offer\n")
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    writer, requests = Writer(spill), sys.stdin.buffer
    while length := int.from_bytes(requests.read(tasks.LENGTH_BYTES), "big"):
        task = msgspec.msgpack.decode(requests.read(length), type=tasks.Task)
        try:
            reply = tasks.Reply(msgspec.msgpack.encode(_run(task, writer, spill)))
        except CfsError as error:
            reply = tasks.Reply(error=error.to_wire())
        except (duckdb.OutOfMemoryException, MemoryError):
            message = "the query exceeds the index's limits on memory or temporary space; narrow it"
            reply = tasks.Reply(error=Refused(message).to_wire())
        except (duckdb.Error, OSError) as error:
            message = str(error).partition("\n\nLINE ")[0].replace("\n", " ")  # drop the excerpt
            reply = tasks.Reply(error=Refused(message[:ERROR_LENGTH_MAX]).to_wire())
        replies.write(tasks.frame(reply))
        replies.flush()


def _run(task: tasks.Task, writer: Writer, spill: str) -> object:
    match task:
        case tasks.Ingest():
            writer.ingest(task)
            return None
        case tasks.Commit():
            return writer.commit(task.keep)
        case tasks.Read():
            return queries.run(task.manifest, task.query, spill)
        case _:
            assert_never(task)


def _limit_resources() -> None:
    os.umask(0o077)
    os.nice(NICENESS)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    with contextlib.suppress(OSError):  # some containers mount /proc read-only
        Path("/proc/self/oom_score_adj").write_text("1000")
    data_bytes = int(Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize()
    with contextlib.suppress(ValueError):  # the inherited limit is lower
        resource.setrlimit(resource.RLIMIT_DATA, (data_bytes + GROWTH_BYTES_MAX,) * 2)


def _exit_with_parent() -> None:
    """End the process when the request pipe closes, even in the middle of a query."""
    poller = select.poll()
    poller.register(0, select.POLLHUP)
    poller.poll()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
