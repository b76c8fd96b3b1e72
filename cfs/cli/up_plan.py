"""The nodes that `cfs up` runs: the requested ones, except those that are removed or lost.

STATE/planned   the requested nodes, one name a line, so that a rerun creates only missing ones

If the user has a file of that name, the list is in STATE/cfs-planned.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path

import typer

from cfs.cli.calls import call_admin
from cfs.cli.commands.status import fetch
from cfs.core.api import admin
from cfs.core.api.cluster import NodeState
from cfs.core.api.root import Status
from cfs.core.errors import CfsError
from cfs.fs.disk.whole import write_whole
from cfs.fs.display.escaping import quoted
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.configuration import FILE_NAME

FILE = "planned"
SPARE_FILE = "cfs-planned"
_METAS_FOR_A_FAILURE = 3
_NAMES = re.compile(rb"(\s*(meta|storage)\d+)+\s*")


def exists(state: Path) -> bool:
    """Return whether an earlier `cfs up` has chosen the nodes."""
    return _file(state).exists() or any(state.glob(f"storage*/{FILE_NAME}"))


def save(state: Path, metas: int, storages: int) -> list[tuple[str, str]]:
    """Save and return the role and name of each node that `cfs up` should run.

    A count of 0 keeps the nodes saved earlier for that role.
    """
    before = _read(state)
    wanted: list[tuple[str, str]] = []
    for role, count in (("meta", metas), ("storage", storages)):
        names = [f"{role}{i + 1}" for i in range(count)]
        wanted += [(role, name) for name in names or before if name.startswith(role)]
    _write(state, [name for _, name in wanted])
    return wanted


def present(state: Path, wanted: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """List the nodes that exist in a `cfs up` state directory, requested this time or not."""
    existing = {p.parent.name for p in state.glob(f"*/{FILE_NAME}")}
    names = [n for n in wanted if n[1] in existing]
    for name in sorted(existing):
        role = name.rstrip("0123456789")
        if role in ("meta", "storage") and (role, name) not in names:
            names.append((role, name))
    return names


def without_removed(state: Path, nodes: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return the existing nodes that are still members, by the administrator's last map."""
    removed = [name for _, name in nodes if _is_removed(state, name)]
    for name in removed:
        _drop(state, name, f"delete {quoted(state / name)} while the cluster is stopped")
    return [node for node in nodes if node[1] not in removed]


def without_deleted(
    state: Path, new: list[tuple[str, str]], counted: Collection[str]
) -> list[tuple[str, str]]:
    """Return the nodes to create. A removed one returns only if its role is `counted`.

    The recovery of a quorum removes metadata nodes too, and those return if too few are left.
    """
    if all(role in counted for role, _ in new):
        return new
    certificates = call_admin(state / "admin", admin.CertificateList()).certificates
    nodes = fetch(state / "admin").map.nodes
    removed = {(c.role, c.name) for c in certificates} - {(str(n.role), n.name) for n in nodes}
    lacks_metas = sum(node.is_meta_node for node in nodes) < _METAS_FOR_A_FAILURE
    returning = {*counted, "meta"} if lacks_metas else counted
    dropped = [node for node in new if node in removed and node[0] not in returning]
    for role, name in dropped:
        _drop(state, name, f"--{role} {name.removeprefix(role)} would create it again")
    return [node for node in new if node not in dropped]


def unapplied_counts(nodes: list[tuple[str, str]], counts: Mapping[str, int]) -> list[str]:
    """Return a warning for each role of which fewer nodes were requested than exist."""
    existing = Counter(role for role, _ in nodes)
    return [
        f"--{role} {count} is not applied, because the cluster keeps its {existing[role]} such "
        "nodes; remove one with 'cfs node drain'"
        for role, count in counts.items()
        if count < existing[role]
    ]


def is_ready(status: Status, new: list[tuple[str, str]]) -> bool:
    """Return whether the cluster is available, or fully healthy if nodes were just created.

    If another node has failed, health may take hours to return, so the new ones need only be in.
    """
    if status.health != "degraded" or not new:
        return status.health != "down"
    serving = {node.name for node in status.nodes if node.state == NodeState.IN}
    names = {name for _, name in new}
    has_failed = any(
        node.state == NodeState.OUT or (node.state == NodeState.DOWN and node.name not in names)
        for node in status.nodes
    )
    return has_failed and names <= serving


def advice_for_lost(state: Path, role: str, name: str) -> str:
    """Return what to do about a node that the cluster still has, but whose directory is lost."""
    adopt = "; if its disks are elsewhere, name them with --disk" if role == "storage" else ""
    names = (*_read(state), *(other for _, other in present(state, [])), name)
    last = max(int(n) for n in re.findall(rf"\b{role}(\d+)\b", " ".join(names)))
    return (
        f"{name} is not started, because {state / name} is lost: put it back{adopt}; or replace "
        f"the node: repeat cfs up with '--{role} {last + 1}', run 'cfs node out {name}', and "
        f"after the rebuild 'cfs node remove {name}'"
    )


def _is_removed(state: Path, name: str) -> bool:
    """Return whether a node is revoked, and not only newer than the administrator's last map."""
    node = NodeDirectory(state / name)
    try:
        last = NodeDirectory(state / "admin").load_map()
        if last is None or last.node(node.membership().node_id) is not None:
            return False
        return node.identity().subject.serial in last.revoked
    except (CfsError, OSError):  # the start of the node reports it
        return False


def _drop(state: Path, name: str, advice: str) -> None:
    _write(state, [other for other in _read(state) if other != name])
    typer.echo(f"! {name} was removed from the cluster, and is not started: {advice}", err=True)


def _read(state: Path) -> list[str]:
    file = _file(state)
    return file.read_text().split() if file.exists() else []


def _write(state: Path, names: list[str]) -> None:
    if names != _read(state):
        write_whole(_file(state), "".join(f"{name}\n" for name in names).encode(), mode=0o644)


def _file(state: Path) -> Path:
    file, spare = state / FILE, state / SPARE_FILE
    is_ours = os.access(file, os.R_OK) and file.is_file() and _NAMES.fullmatch(file.read_bytes())
    return spare if spare.exists() or (os.path.lexists(file) and not is_ours) else file
