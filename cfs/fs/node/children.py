"""Runs the further processes of a node or gateway as children of its main process.

A child's standard input is a socket to the main process. The child sends its reports there, and
exits at once when the socket closes, so that a node fails as a whole.
"""

from __future__ import annotations

import os
import select
import socket
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import NoReturn

import trio

from cfs.core.errors import CfsError
from cfs.fs.gateway import supervisor
from cfs.fs.node.processes import ProcessError
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

RESTART_S = 2.0
RESTART_S_MAX = 30.0
"""The longest pause between restarts of a process that keeps failing."""
REPORT_S = 2.0
MESSAGE_BYTES_MAX = 1 << 18


@dataclass(frozen=True)
class Child:
    """A running child, and the main process's end of its socket, which does not block."""

    process: trio.Process
    channel: socket.socket

    async def reports(self) -> AsyncIterator[bytes]:
        """Yield the child's reports until it exits."""
        while True:
            await trio.lowlevel.wait_readable(self.channel)
            try:
                report = self.channel.recv(MESSAGE_BYTES_MAX)
            except ConnectionResetError:  # it left messages unread
                return
            if not report:
                return
            yield report


@asynccontextmanager
async def open_child(
    arguments: Sequence[str],
    *,
    stop_s: float,
    stderr: int | None = None,
    shared: Sequence[int] = (),
) -> AsyncIterator[Child]:
    """Run `cfs ARGUMENTS`, which inherits the descriptors `shared`.

    After the block it is told to stop, and is killed after `stop_s`.
    """
    command = [sys.executable, "-P", "-m", "cfs.cli.main", *arguments]
    environment = {k: v for k, v in os.environ.items() if k != supervisor.VARIABLE}
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours:
        ours.setblocking(False)
        with theirs:
            process = await trio.lowlevel.open_process(
                command, stdin=theirs, stderr=stderr, pass_fds=shared, cwd="/", env=environment
            )
        try:
            yield Child(process, ours)
        finally:
            for send_signal in (process.terminate, process.kill):
                send_signal()
                with trio.move_on_after(stop_s) as scope:
                    scope.shield = True
                    await process.wait()


async def keep_restarting(
    run: Callable[[], Awaitable[str]], name: str, worker: Worker, failure_event: str
) -> NoReturn:
    """Run a child again whenever it exits, until cancelled. `run` returns the cause of the exit."""
    pause_s = 0.0

    async def run_once() -> None:
        nonlocal pause_s
        pause_s = min(max(RESTART_S, 2 * pause_s), RESTART_S_MAX)
        started_at = trio.current_time()
        cause = await run()
        if trio.current_time() - started_at > RESTART_S_MAX:
            pause_s = RESTART_S
        raise ProcessError(f"{name} {cause}")

    await run_periodically(
        run_once,
        lambda: pause_s,
        tolerate=(CfsError, OSError),
        worker=worker,
        failure_event=failure_event,
        process=name,
    )


async def keep_reporting(report: Callable[[], bytes]) -> NoReturn:
    """Send a child's report to the main process every `REPORT_S`, until cancelled."""
    with socket.socket(fileno=os.dup(0)) as main:

        async def step() -> None:
            main.send(report(), socket.MSG_DONTWAIT)

        await run_periodically(
            step,
            REPORT_S,
            tolerate=(OSError,),
            worker=Worker("metrics"),
            failure_event="metrics_not_sent",
        )


def exit_with_main_process() -> None:
    """End this child as soon as the main process dies."""

    def watch() -> None:
        poll = select.poll()
        poll.register(0, select.POLLHUP)
        poll.poll()
        os._exit(1)

    threading.Thread(target=watch, name="main-process-watch", daemon=True).start()
