"""Rotates the cluster's certificate authority (CA) in three steps.

Each step waits until every node has renewed its certificate after the previous step. The
administrator's own certificate is renewed too, or the last step would lock it out. An interrupted
rotation can simply be restarted, because the last step retires every CA except the newest.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import trio

from cfs.cli.calls import actor
from cfs.core.api import admin
from cfs.core.api.methods import ROOT_ADMIN
from cfs.core.errors import DeadlineExceeded, Refused, Retryable
from cfs.fs.node import logs
from cfs.fs.node.configuration import LogSection
from cfs.fs.node.process import Process
from cfs.net.retry import retry

STEPS = (
    (admin.CaRotate(), "trusted", "the new CA is trusted"),
    (admin.CaSwitch(), "in force", "the new CA issues certificates"),
    (admin.CaRetire(), "alone", "the old CA is retired"),
)
CALL_TIMEOUT_S = 20.0
POLL_S = 0.5
SETTLE_S = 5.0
"""Time for running mounts to renew their certificates before the old CA is retired."""


def rotate(directory: Path, *, wait_s: float) -> Iterator[tuple[str, int, str]]:
    """Rotate the CA, yielding the event name, CA version and a description after each step.

    Raises Refused if a node does not renew its certificate.
    """
    logs.configure(LogSection(level="warning"))
    for command, event, meaning in STEPS:
        if isinstance(command, admin.CaRetire):
            time.sleep(SETTLE_S)
        yield event, trio.run(_step, directory, command, wait_s), meaning


async def _step(directory: Path, command: admin.Request[admin.Version], wait_s: float) -> int:
    """Run one CA rotation step once the cluster allows it, then renew the caller's certificate."""
    process = Process(directory)
    async with trio.open_nursery() as nursery:
        await nursery.start(process.pool.run)
        await nursery.start(process.view.run)
        nursery.start_soon(process.renew)
        version = await _call_until_accepted(process, command, trio.current_time() + wait_s)
        with trio.move_on_after(wait_s) as scope:
            while process.node_directory.membership().authority < version:
                await process.view.refresh()
                await trio.sleep(POLL_S)
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"{directory} could not renew its certificate: run this again")
        nursery.cancel_scope.cancel()
    return version


async def _call_until_accepted(
    process: Process, command: admin.Request[admin.Version], deadline: float
) -> int:
    request = admin.pack(command, actor())
    reply = await retry(
        lambda: process.leader.call(ROOT_ADMIN, request, timeout_s=CALL_TIMEOUT_S),
        pause_s=POLL_S,
        deadline=deadline,
        when=lambda error: isinstance(error, Refused | Retryable),
    )
    return admin.unpack(command, reply).version
