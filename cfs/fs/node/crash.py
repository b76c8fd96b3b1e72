"""Simulates the failure of a node's machine, for `cfs admin drill`.

The process first freezes, so that its peers see silence instead of closed connections. Then it
replaces itself with a new run of its command line, which has to recover from the disks. It keeps
its pid and needs no help to return, so the outage ends even if the drill is killed, with or without
systemd. Unlike a power failure, this leaves the kernel's page cache intact.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

import trio

from cfs.core.api import audit
from cfs.core.api.drills import OUTAGE_S_MAX, Crash
from cfs.core.api.meta import Empty
from cfs.core.errors import Refused
from cfs.fs.membership.audit import AuditReporter
from cfs.fs.node.process import Process
from cfs.net.handlers import Context
from cfs.net.log import LOG

REPLY_S = 0.2
"""The delay before a simulated crash freezes the process, so that its RPC reply is sent."""


def allow_crash(process: Process, nursery: trio.Nursery) -> None:
    """Register the RPC with which a failure drill makes this node simulate a crash.

    The method is `node.crash`. Call this before the node listens, and only if it owns the process.
    """

    def handle(context: Context, request: Crash, _payload: object) -> Empty:
        if request.started_ms != process.started_ms:
            raise Refused(f"{process.member.name} has just restarted: run the drill again")
        if not 0 < request.outage_s <= OUTAGE_S_MAX:
            raise Refused(f"the outage cannot last {request.outage_s} s: use 1 to {OUTAGE_S_MAX}")
        LOG.warning("drill_crash", by=context.peer.name, outage_s=request.outage_s)
        nursery.start_soon(crash, request.outage_s, context.peer.name)
        return Empty()

    async def crash(outage_s: int, by: str) -> None:
        freeze_at = trio.current_time() + REPLY_S
        arguments = audit.describe({"by": by, "outage_s": outage_s})
        action = audit.Action(name="drill_crash", outcome=audit.OK, arguments=arguments)
        await AuditReporter(process.leader, process.view).try_send(action, timeout_s=REPLY_S)
        await trio.sleep_until(freeze_at)
        _freeze_and_restart(outage_s)

    process.extra_handlers["node.crash"] = handle


def _freeze_and_restart(outage_s: int) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):  # the frozen event loop cannot handle them
        signal.signal(number, signal.SIG_DFL)
    time.sleep(outage_s)
    for entry in Path("/proc/self/fd").iterdir():  # C libraries open files without O_CLOEXEC
        if int(entry.name) > 2:
            with contextlib.suppress(OSError):
                os.set_inheritable(int(entry.name), False)
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - our own command
