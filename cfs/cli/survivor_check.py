"""Checks, before `cfs node recover-meta`, that the quorum is really lost.

A recovery beside a working quorum splits the cluster: the recovered node has the higher epoch, so
the storage nodes follow it and refuse the healthy metadata nodes.
"""

from __future__ import annotations

from pathlib import Path

import trio

from cfs.core.api.cluster import ClusterMap, Role
from cfs.core.errors import Refused
from cfs.core.ids import ROOT_GROUP
from cfs.fs.membership.incarnation import EXCLUDED_NAME, require_not_excluded
from cfs.fs.node.process import Process
from cfs.fs.node.roll_call import STORAGE_CALLS_MAX, Answers, call_nodes, removal_text
from cfs.net.tasks import open_tasks

CALL_S = 5.0


def require_lost_quorum(directory: Path) -> None:
    """Raise Refused if the stopped node in a directory was removed, or has enough running peers."""
    process = Process(directory)
    require_not_excluded(process.ports.note(EXCLUDED_NAME), directory)
    answers = trio.run(_ask, process)
    judge(process.view.map, process.member.node_id, process.member.name, answers)


def judge(cluster_map: ClusterMap, node_id: int, name: str, answers: Answers) -> None:
    """Raise Refused if the answers of the other nodes show that a recovery would do harm."""
    if answers.refusing:
        raise Refused(f"nothing was changed: {removal_text(name, answers.refusing[0].name)}")
    running = [node for node in answers.accepting if node.is_meta_node]
    voters = next((g.voters for g in cluster_map.groups if g.group == ROOT_GROUP), ())
    available = {node_id, *(node.node_id for node in running)}.intersection(voters)
    if running and 2 * len(available) > len(voters):
        names = ", ".join(sorted(node.name for node in running))
        raise Refused(
            f"nothing was changed: the quorum is not lost, because {names} can be reached. Start "
            f"{name}, or run cfs node rebuild-meta if it is damaged. If a group has no leader even "
            f"then, stop {names} as well, and repeat this command"
        )


async def _ask(process: Process) -> Answers:
    """Call the other nodes of the newest map that a running one has."""
    async with open_tasks() as tasks:
        await tasks.start(process.pool.run)
        await process.view.ask_all()
        others = [n for n in process.view.map.nodes if n.main_id != process.member.node_id]
        storage = [node for node in others if node.role == Role.STORAGE][:STORAGE_CALLS_MAX]
        metas = [node for node in others if node.is_meta_node]
        answers = await call_nodes(process, [*metas, *storage], CALL_S)
        tasks.cancel_scope.cancel()
    return answers
