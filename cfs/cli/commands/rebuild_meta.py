"""`cfs node rebuild-meta`: rebuild a damaged metadata node from its peers.

Runs on the node's machine while the node is stopped. The identity is kept, and the log and state
are moved aside. At the next start the replicas are empty, are recovering until they catch up,
and are filled by their leaders. The command is refused if it could lose data: when a group has no
other replica, or currently no leader.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.commands.status import fetch
from cfs.cli.node_files import acting_as_owner
from cfs.cli.output.report import Json, report
from cfs.cli.units import start_command
from cfs.cli.waiting import poll_while
from cfs.core.api.cluster import Role
from cfs.core.api.root import Status
from cfs.core.errors import Refused
from cfs.fs.disk.whole import move_directory, remove_file
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.meta.log.log_owner import NOTE_NAME
from cfs.fs.node import processes

ELECTION_WAIT_S = 10.0
"""How long to wait for the leader elections that stopping the node may have caused."""
_PARTS = ("wal", "state")
_RESTORE = "restore its mirror with cfs node restore-meta, or else a metadata backup"


def rebuild_meta(
    directory: Annotated[Path, typer.Option("--dir", help="The metadata node's directory.")],
    discard: Annotated[  # noqa: FBT002
        bool, typer.Option("--discard", help="Remove the damaged files instead of keeping them.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Rebuild a damaged metadata node from its peers.

    Stop the node and run this on its machine. The node keeps its identity, and copies the metadata
    from the other replicas at its next start.
    """
    with acting_as_owner(directory):
        _rebuild(directory, discard=discard, as_json=as_json)


def _rebuild(directory: Path, *, discard: bool, as_json: bool) -> None:
    node_directory = NodeDirectory(directory)
    member = node_directory.membership()
    if member.role != Role.META:
        raise Refused(f"{directory} is a {member.role} node; specify a metadata node with --dir")
    processes.require_stopped(directory, member.name)
    stored = node_directory.load_map()
    if stored is not None and sum(node.is_meta_node for node in stored.nodes) == 1:
        raise Refused(f"{member.name} is the only metadata node: {_RESTORE}")
    terms = {node_directory: terms_after_elections(directory, member.node_id)}
    cluster_map = fetch(directory).map
    for node in cluster_map.nodes:
        if node.parent == member.node_id:
            process = ProcessDirectory(directory, node.node_id)
            processes.require_stopped(process.path, node.name)
            terms[process] = terms_after_elections(directory, node.node_id)
            process.create(cluster_map)
    for emptied, its_terms in terms.items():
        _empty(emptied, its_terms, discard=discard)
    count = sum(map(len, terms.values()))
    old = " and ".join(f"{emptied.path}/*.damaged" for emptied in terms)
    kept = "" if discard else f"; the old files are in {old}, delete them later"
    report(
        "emptied",
        f"{member.name} will start empty and rebuild {count} replicas{kept}\n"
        f"next: {start_command(Role.META, directory)}",
        as_json=as_json,
        name=member.name,
        replicas=count,
    )


def _empty(node_directory: NodeDirectory, terms: dict[int, int], *, discard: bool) -> None:
    """Mark the replicas of one process for a rebuild, and move its log and state aside."""
    node_directory.write_rebuilding(terms, begins_empty=True)
    remove_file(node_directory.path / NOTE_NAME)  # identifies the discarded log
    # The files that an earlier run has set aside may be the only intact ones.
    top, suffix, run = node_directory.path, "damaged", 1
    while any((top / f"{part}.{suffix}").exists() for part in _PARTS):
        run += 1
        suffix = f"{run}.damaged"
    for part in _PARTS:
        path, aside = top / part, top / f"{part}.{suffix}"
        if path.exists():
            move_directory(path, aside)
        for damaged in top.glob(f"{part}*.damaged") if discard else ():
            shutil.rmtree(damaged, ignore_errors=True)


def terms_after_elections(directory: Path, node_id: int) -> dict[int, int]:
    """Wait briefly for elections, then return the Raft terms at which a rebuilt node starts.

    The wait lasts up to `ELECTION_WAIT_S`.
    """

    def electing(status: Status) -> bool:
        groups = [group for group in status.map.groups if node_id in group.voters]
        if any(len(group.voters) == 1 for group in groups):
            return False
        return not _groups_with_other_leader(status, node_id).issuperset(
            group.group for group in groups
        )

    return starting_terms(poll_while(lambda: fetch(directory), electing, ELECTION_WAIT_S), node_id)


def starting_terms(status: Status, node_id: int) -> dict[int, int]:
    """Return the highest known term of each Raft group in which the node is a voter.

    Raises Refused if a group cannot currently be rebuilt from other replicas.
    """
    terms: dict[int, int] = {}
    for node in status.nodes:
        for load in node.heartbeat.groups if node.heartbeat is not None else ():
            terms[load.group] = max(terms.get(load.group, 0), load.term)
    with_leader = _groups_with_other_leader(status, node_id)
    start_terms: dict[int, int] = {}
    for group in status.map.groups:
        if node_id not in group.voters:
            continue
        name = "the root group" if group.group == 0 else f"shard {group.group - 1}"
        if len(group.voters) == 1:
            raise Refused(f"{name} has no other replica: {_RESTORE}")
        if group.group not in with_leader:
            raise Refused(
                f"{name} has no leader now: start its other metadata nodes first; if "
                "they are up and elect no leader, use 'cfs node recover-meta', which "
                "may lose the latest changes"
            )
        start_terms[group.group] = terms[group.group]
    return start_terms


def _groups_with_other_leader(status: Status, node_id: int) -> set[int]:
    return {
        load.group
        for node in status.nodes
        if node.heartbeat is not None and node.node_id != node_id and node.state == "in"
        for load in node.heartbeat.groups
        if load.role == "leader"
    }
