"""Asks the root leader, and finds out within seconds when it cannot answer, and why.

An election takes two seconds, and a busy cluster may take longer to answer: that is worth waiting
for. It is not when too few metadata nodes can be reached to elect anybody. So after `QUIET_S`
without an answer each voter of the root group is called, and with a majority out of reach the
question ends there, by name.
"""

from __future__ import annotations

from typing import Any

import trio

from cfs.core.api.root import GetMap
from cfs.core.errors import CfsError, DeadlineExceeded, Unavailable
from cfs.core.ids import ROOT_GROUP
from cfs.fs.node.process import Process
from cfs.net.tasks import open_tasks

QUIET_S = 3.0
ANSWER_S = 2.0
PAUSE_S = 1.0
NAMES_MAX = 3


async def ask(process: Process, method: str, request: Any, *, timeout_s: float) -> Any:
    """Ask the root leader, whose pool must run; give the reply. Raises what `RootLeader.ask` does.

    DeadlineExceeded comes early when a majority of the root group cannot be reached.
    """
    async with open_tasks() as tasks:
        tasks.start_soon(_watch, process)
        reply = await process.leader.ask(method, request, timeout_s=timeout_s)
        tasks.cancel_scope.cancel()
    return reply


async def _watch(process: Process) -> None:
    await trio.sleep(QUIET_S)
    while True:
        voters = next((g.voters for g in process.view.map.groups if g.group == ROOT_GROUP), ())
        away = await _unreached(process, voters)
        if voters and 2 * len(away) >= len(voters):
            raise _unanswered(process, away, len(voters))
        await trio.sleep(PAUSE_S)


async def _unreached(process: Process, voters: tuple[int, ...]) -> dict[int, CfsError]:
    """Call nodes; give those that cannot be reached, and why."""
    away: dict[int, CfsError] = {}

    async def call(node: int) -> None:
        request = GetMap(have_epoch=process.view.epoch)
        try:
            await process.pool.call(node, "root.map", request, timeout_s=ANSWER_S)
        except (Unavailable, DeadlineExceeded) as error:
            away[node] = error
        except CfsError:  # it answered
            pass

    async with open_tasks() as tasks:
        for node in voters:
            tasks.start_soon(call, node)
    return away


def _unanswered(process: Process, away: dict[int, CfsError], total: int) -> DeadlineExceeded:
    """Say who cannot be reached, and what to do."""
    names = [f"{process.view.name_of(node) or node} ({error})" for node, error in away.items()]
    named = "; ".join(names[:NAMES_MAX]) + "; ..." * (len(names) > NAMES_MAX)
    refused = all(error.is_turned_away for error in away.values())
    if any(error.is_outdated for error in away.values()):
        cure = "install the release that the nodes run"
    elif refused:
        cure = (
            "compare the clocks; if this identity was revoked, enrol an empty directory: cfs node "
            "token, cfs node join"
        )
    elif len(away) == total:
        cure = "start them, or this machine is cut off from the network"
    else:
        cure = "a majority must run: start them, or see why this machine does not reach them"
    few = "no metadata node" if len(away) == total else f"{len(away)} of {total} metadata nodes"
    verb = "can be reached" if len(away) == total else "cannot be reached"
    return DeadlineExceeded(f"{few} {verb}: {named}; {cure}", refused=refused)
