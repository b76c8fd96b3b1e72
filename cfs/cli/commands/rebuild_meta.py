"""`cfs node rebuild-meta`: a metadata node whose disk is damaged is taken from its peers anew.

Run on the node's own machine while it is stopped. Its identity stays; its log and its state are
set aside, and at the next start its replicas begin empty, vote for nobody until they have caught
up, and are filled by their leaders. Refused where that would lose something: a group without
another replica, or without a leader now.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.commands.status import fetch
from cfs.cli.node_files import acting_as_owner
from cfs.cli.output.report import Json, report
from cfs.cli.waiting import ask_while
from cfs.core.api.cluster import Role
from cfs.core.api.root import Status
from cfs.core.errors import Refused
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.meta.log.log_owner import NOTE_NAME
from cfs.fs.node import processes

ELECTED_S = 10.0
"""The node's own end may have caused elections; their winners are known a heartbeat later."""
_PARTS = ("wal", "state")


def rebuild_meta(
    directory: Annotated[Path, typer.Option("--dir", help="The metadata node's directory.")],
    discard: Annotated[  # noqa: FBT002 - an option
        bool, typer.Option("--discard", help="Remove the damaged files instead of keeping them.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Have a stopped metadata node begin empty and be filled by its peers."""
    with acting_as_owner(directory):
        _rebuild(directory, discard=discard, as_json=as_json)


def _rebuild(directory: Path, *, discard: bool, as_json: bool) -> None:
    home = NodeDirectory(directory)
    member = home.membership()
    if member.role != Role.META:
        raise Refused(f"{directory} is a {member.role} node; name a metadata node's with --dir")
    pid = processes.running(directory)
    if pid is not None:
        raise Refused(f"{member.name} runs (process {pid}): stop it first")
    terms = terms_once_led(directory, member.node_id)
    home.write_rebuilding(terms, begins_empty=True)
    (directory / NOTE_NAME).unlink(missing_ok=True)  # of the log that goes now
    for part in _PARTS:
        path, aside = directory / part, directory / f"{part}.damaged"
        shutil.rmtree(aside, ignore_errors=True)
        if path.exists():
            path.rename(aside)
        if discard:
            shutil.rmtree(aside, ignore_errors=True)
    kept = "" if discard else f"; the old files are in {directory}/*.damaged, remove them some day"
    report(
        "emptied",
        f"{member.name} begins empty with {len(terms)} replicas to be filled{kept}\n"
        f"next: cfs serve meta --dir {directory}",
        as_json=as_json, name=member.name, replicas=len(terms),
    )  # fmt: skip


def terms_once_led(directory: Path, node_id: int) -> dict[int, int]:
    """Give `begin_terms`, after waiting up to `ELECTED_S` for leaders that can be elected."""

    def electing(status: Status) -> bool:
        mine = [group for group in status.map.groups if node_id in group.voters]
        if any(len(group.voters) == 1 for group in mine):
            return False
        return not _led_by_others(status, node_id).issuperset(group.group for group in mine)

    return begin_terms(ask_while(lambda: fetch(directory), electing, ELECTED_S), node_id)


def begin_terms(status: Status, node_id: int) -> dict[int, int]:
    """Give the groups a node should have replicas of and terms beyond which they begin.

    Raises Refused when one of them cannot be had from others now.
    """
    terms: dict[int, int] = {}
    for node in status.nodes:
        for load in node.heartbeat.groups if node.heartbeat is not None else ():
            terms[load.group] = max(terms.get(load.group, 0), load.term)
    leads = _led_by_others(status, node_id)
    found: dict[int, int] = {}
    for group in status.map.groups:
        if node_id not in group.voters:
            continue
        name = "the root group" if group.group == 0 else f"shard {group.group - 1}"
        if len(group.voters) == 1:
            raise Refused(f"{name} has no other replica: only a backup can bring it back")
        if group.group not in leads:
            raise Refused(
                f"{name} has no leader now: bring its other metadata nodes up first; if they are "
                "up and none comes to lead, its last changes may be lost: 'cfs node recover-meta'"
            )
        found[group.group] = terms[group.group]
    return found


def _led_by_others(status: Status, node_id: int) -> set[int]:
    return {
        load.group
        for node in status.nodes
        if node.heartbeat is not None and node.node_id != node_id and node.state == "in"
        for load in node.heartbeat.groups
        if load.role == "leader"
    }
