"""Rotates the cluster's certificate authority (CA) in three steps.

Each step waits until every node, and every client with an open session, has renewed its certificate
after the previous step. The administrator's own certificate is renewed too, or the last step would
lock it out. An interrupted rotation can simply be restarted, because the last step retires every CA
except the newest.

A step ends when the nodes have stored and loaded its bundle. Otherwise a restart could lock a node
out, or a node could still accept the old CA while the next command replaces the master key.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio
import typer
from msgspec.structs import replace

from cfs.cli.calls import actor
from cfs.core.api import admin
from cfs.core.api.admin.nodes import NodeRow
from cfs.core.api.admin.request import A, Request
from cfs.core.api.cluster import NodeState
from cfs.core.api.methods import ROOT_ADMIN
from cfs.core.errors import CfsError, DeadlineExceeded, Refused, Retryable, Unavailable
from cfs.fs.display.escaping import one_line
from cfs.fs.node import logs
from cfs.fs.node.configuration import LogSection
from cfs.fs.node.process import Process
from cfs.net.retry import retry
from cfs.net.tasks import open_tasks, run_all

Step = admin.CaRotate | admin.CaSwitch | admin.CaRetire

STEPS: tuple[tuple[Step, str, str], ...] = (
    (admin.CaRotate(), "trusted", "the new CA is trusted"),
    (admin.CaSwitch(), "in force", "the new CA issues certificates"),
    (admin.CaRetire(), "alone", "the old CA is retired"),
)
CALL_TIMEOUT_S = 20.0
PROBE_TIMEOUT_S = 5.0
POLL_S = 0.5
SETTLE_S = 5.0
"""Time for members without a session, such as consoles, to follow the previous step."""
EVICT_AFTER_S = 10.0
"""How long a step waits for clients before it evicts them; a healthy one needs about 4 s."""
EVICT_SITE_AFTER_S = 50.0
"""The same for the other site, which may call only every 30 s."""


def rotate(directory: Path, *, wait_s: float, shut_out: bool) -> Iterator[tuple[str, int, str]]:
    """Rotate the CA, yielding the event name, CA version and a description after each step.

    Raises Refused if a node does not renew its certificate, or a client without `shut_out`.
    """
    logs.configure(LogSection(level="warning"))
    for command, event, meaning in STEPS:
        if not isinstance(command, admin.CaRotate):
            time.sleep(SETTLE_S)
        yield (
            event,
            trio.run(partial(_step, directory, command, wait_s, shut_out=shut_out)),
            meaning,
        )


async def _step(directory: Path, command: Step, wait_s: float, *, shut_out: bool) -> int:
    """Run one CA rotation step once the cluster allows it, and wait for its effect."""
    process = Process(directory)

    async def call(step: Step) -> int:
        return (await _ask(process, step)).version

    async def list_and_call(step: Step) -> int:
        nodes = (await _ask(process, admin.NodeList())).nodes
        before.issued.update(int(node.serial, 16) for node in nodes)
        return await call(step)

    async with open_tasks() as nursery:
        await nursery.start(process.pool.run)
        await nursery.start(process.view.run)
        nursery.start_soon(process.renew)
        before = await survey(process)
        version = await call_until_accepted(list_and_call, command, wait_s, shut_out=shut_out)
        with trio.move_on_after(wait_s) as scope:
            while process.node_directory.membership().authority < version:
                await process.view.refresh()
                await trio.sleep(POLL_S)
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"{directory} could not renew its certificate: run this again")
        is_last = isinstance(command, admin.CaRetire)
        if is_last:
            await call_until_accepted(call, admin.CaRetire(), wait_s, shut_out=False)
            before.issued.clear()  # every node has renewed, perhaps before a repetition of the step
        check = partial(require_loaded, process, before)
        unreached = await retry(check, pause_s=POLL_S, deadline=trio.current_time() + wait_s)
        if is_last and unreached:
            typer.echo(
                f"! this machine does not reach {one_line(', '.join(unreached))}, which may still "
                "accept the old CA: look for a failing certificate worker in cfs status",
                err=True,
            )
        nursery.cancel_scope.cancel()
    return version


async def _ask(process: Process, request: Request[A]) -> A:
    packed = admin.pack(request, actor())
    reply = await process.leader.call(ROOT_ADMIN, packed, timeout_s=CALL_TIMEOUT_S)
    return admin.unpack(request, reply)


class Survey(NamedTuple):
    """The serial numbers of the nodes' certificates at one time."""

    issued: set[int]
    presented: dict[str, int | None]
    """By node or shard process; None if this machine does not reach it."""


async def survey(process: Process) -> Survey:
    """Connect to each node and shard process that is neither out nor revoked."""
    nodes = (await _ask(process, admin.NodeList())).nodes
    serials = {node.node: int(node.serial, 16) for node in nodes}
    presented: dict[str, int | None] = {}

    async def probe(node: NodeRow) -> None:
        known = process.view.node(node.node)
        is_revoked = process.view.refused(serials.get((known and known.parent) or node.node, 0))
        if node.state == NodeState.OUT or is_revoked:
            return
        name = f"{node.role} node {node.name}"
        presented[name] = None
        with suppress(CfsError), trio.move_on_after(PROBE_TIMEOUT_S):
            connection = await process.transport.connect(node.host, node.port)
            connection.close()
            presented[name] = connection.peer_serial

    await run_all(probe, nodes)
    return Survey(set(serials.values()), presented)


async def require_loaded(process: Process, before: Survey) -> list[str]:
    """Raise Unavailable until the nodes present certificates that were issued after `before`.

    A node that has stopped answering since then may not have stored its certificate, and counts as
    late. Return the names of the nodes that this machine has reached neither time.
    """
    now = await survey(process)
    new = now.issued - before.issued
    late, unreached = [], []
    for name, serial in sorted(now.presented.items()):
        if serial is None and before.presented.get(name) is None:
            unreached.append(name)
        elif serial not in new:
            late.append(name)
    if late:
        raise Unavailable(
            f"the old CA is still trusted, because {late[0]} has not stored and loaded a new "
            "certificate: check that it runs and can write to its directory, and run this again"
        )
    return unreached


async def call_until_accepted(
    call: Callable[[Step], Awaitable[int]], step: Step, wait_s: float, *, shut_out: bool
) -> int:
    """Repeat a step for `wait_s`. With `shut_out`, name the late clients and go on without them."""
    began = trio.current_time()

    async def attempt() -> int:
        nonlocal step
        try:
            return await call(step)
        except Refused as error:
            clients = error.detail.get("clients")
            patience_s = EVICT_SITE_AFTER_S if error.detail.get("sites") else EVICT_AFTER_S
            if not (shut_out and clients) or trio.current_time() < began + min(wait_s, patience_s):
                raise
        typer.echo(f"! going on without {one_line(', '.join(clients))}", err=True)
        step = replace(step, shut_out=True)
        return await call(step)

    return await retry(
        attempt,
        pause_s=POLL_S,
        deadline=began + wait_s,
        when=lambda error: isinstance(error, Refused | Retryable),
    )
