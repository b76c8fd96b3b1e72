"""Calls the root Raft group's leader, and fails within seconds if the group has no quorum.

An election takes two seconds, and a busy cluster may need longer to respond. Both are worth waiting
for, but a missing quorum is not. After `QUIET_S` without a reply, each voter of the root group is
probed. If no majority is reachable, the call fails with the names of the unreachable nodes.
"""

from __future__ import annotations

import trio

from cfs.core.api.methods import ROOT_MAP, Method, ReplyT, RequestT
from cfs.core.api.root import GetMap
from cfs.core.errors import CfsError, DeadlineExceeded, Unavailable
from cfs.core.ids import ROOT_GROUP
from cfs.fs.node.process import Process
from cfs.net.tasks import open_tasks

QUIET_S = 3.0
PROBE_S = 2.0
PAUSE_S = 1.0
NAMES_MAX = 3


async def call_leader(
    process: Process, method: Method[RequestT, ReplyT], request: RequestT, *, timeout_s: float
) -> ReplyT:
    """Send an RPC to the root Raft group's leader and return the reply.

    The process's connection pool must be running.

    DeadlineExceeded comes early when a majority of the root group cannot be reached.
    """
    async with open_tasks() as tasks:
        tasks.start_soon(_watch, process)
        with process.pool.starting():
            reply = await process.leader.call(method, request, timeout_s=timeout_s)
        tasks.cancel_scope.cancel()
    return reply


async def _watch(process: Process) -> None:
    await trio.sleep(QUIET_S)
    while True:
        voters = next((g.voters for g in process.view.map.groups if g.group == ROOT_GROUP), ())
        offline = await _probe_voters(process, voters)
        if voters and 2 * len(offline) >= len(voters):
            raise _no_quorum_error(process, offline, len(voters))
        await trio.sleep(PAUSE_S)


async def _probe_voters(process: Process, voters: tuple[int, ...]) -> dict[int, CfsError]:
    """Probe the voting metadata nodes, and return the error of each unreachable one."""
    offline: dict[int, CfsError] = {}

    async def call(node: int) -> None:
        request = GetMap(have_epoch=process.view.epoch)
        try:
            await process.pool.call(node, ROOT_MAP, request, timeout_s=PROBE_S)
        except (Unavailable, DeadlineExceeded) as error:
            offline[node] = error
        except CfsError:  # an error reply shows that the node is reachable
            pass

    async with open_tasks() as tasks:
        for node in voters:
            tasks.start_soon(call, node)
    return offline


def _no_quorum_error(
    process: Process, offline: dict[int, CfsError], total: int
) -> DeadlineExceeded:
    """Build the error that lists the unreachable nodes and the next action."""
    names = [f"{process.view.name_of(node) or node} ({error})" for node, error in offline.items()]
    named = "; ".join(names[:NAMES_MAX]) + "; ..." * (len(names) > NAMES_MAX)
    refused = all(error.is_turned_away for error in offline.values())
    if any(error.is_outdated for error in offline.values()):
        advice = "install the release that the nodes run"
    elif refused:
        advice = (
            "compare the clocks; if this identity was revoked, enrol an empty directory: cfs node "
            "token, cfs node join"
        )
    elif len(offline) == total:
        advice = "start them, or check this machine's network connection"
    else:
        advice = "a majority must run: start them, or check the network path to them"
    subject = (
        "no metadata node" if len(offline) == total else f"{len(offline)} of {total} metadata nodes"
    )
    verb = "can be reached" if len(offline) == total else "cannot be reached"
    return DeadlineExceeded(f"{subject} {verb}: {named}; {advice}", refused=refused)
