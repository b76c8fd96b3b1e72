"""Replaces the cluster's certificate authority, step by step, as the administrator in a directory.

Each step waits until every node renewed its certificate after the one before; the administrator's
own is renewed with them, else it would be locked out by the last. A rotation that was interrupted
is simply begun again: every authority before the newest is forgotten by the last step.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import trio

from cfs.core.api import admin
from cfs.core.errors import CfsError, DeadlineExceeded, Refused, Retryable
from cfs.fs.node import logs
from cfs.fs.node.configuration import LogSection
from cfs.fs.node.process import Process

STEPS = (
    (admin.AuthorityRotate(), "trusted", "a second authority is trusted"),
    (admin.AuthoritySwitch(), "in force", "the second authority issues"),
    (admin.AuthorityRetire(), "alone", "the first authority is forgotten"),
)
ASK_S = 20.0
POLL_S = 0.5
SETTLE_S = 5.0
"""Nodes must have renewed before the first authority is forgotten; mounts that run have so long."""


def rotate(directory: Path, *, wait_s: float) -> Iterator[tuple[str, int, str]]:
    """Do the three steps; after each, give what the newest authority is, its version, and a line.

    Raises Refused (a node does not renew).
    """
    logs.configure(LogSection(level="warning"))
    for command, event, meaning in STEPS:
        if isinstance(command, admin.AuthorityRetire):
            time.sleep(SETTLE_S)
        yield event, trio.run(_step, directory, command, wait_s), meaning


async def _step(directory: Path, command: admin.Request[admin.Version], wait_s: float) -> int:
    """Take a step as soon as it is allowed, and renew this identity after it."""
    process = Process(directory)
    async with trio.open_nursery() as nursery:
        await nursery.start(process.pool.run)
        await nursery.start(process.view.run)
        nursery.start_soon(process.renew)
        version = await _ask(process, command, trio.current_time() + wait_s)
        with trio.move_on_after(wait_s) as scope:
            while process.home.membership().authority < version:
                await process.view.refresh()
                await trio.sleep(POLL_S)
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"{directory} could not renew its certificate: run this again")
        nursery.cancel_scope.cancel()
    return version


async def _ask(process: Process, command: admin.Request[admin.Version], deadline: float) -> int:
    while True:
        failure: CfsError
        try:
            reply = await process.leader.ask("root.admin", admin.pack(command), timeout_s=ASK_S)
        except (Refused, Retryable) as error:
            failure = error
        else:
            return admin.unpack(command, reply).version
        if trio.current_time() > deadline:
            raise failure
        await trio.sleep(POLL_S)
