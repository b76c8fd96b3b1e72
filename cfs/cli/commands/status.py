"""`cfs status`: the cluster at a glance, for people and, with --json, for programs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from cfs.cli.ask import ask_root
from cfs.cli.location import ADMIN, Anybody
from cfs.cli.output.totals import room as room  # noqa: PLC0414 - programs import both from here
from cfs.cli.output.totals import size as size  # noqa: PLC0414
from cfs.cli.output.totals import totals, with_domains
from cfs.core.api import root
from cfs.core.api.root import NodeStatus, Status
from cfs.core.api.store import StoreStat

if TYPE_CHECKING:
    from rich.console import RenderableType

WATCH_S = 2.0


def status(
    directory: Anybody = ADMIN,
    as_json: Annotated[bool, typer.Option("--json", help="For programs.")] = False,  # noqa: FBT002
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until ^C.")] = False,  # noqa: FBT002
) -> None:
    """Show nodes, health, capacity, what is stored, and what is wrong."""
    if watch:
        _watch(directory, as_json=as_json)
    found = fetch(directory)
    if as_json:
        typer.echo(json.dumps(as_plain(found), indent=2))
    else:
        show(found)


def _watch(directory: Path, *, as_json: bool) -> None:
    from cfs.cli.output import watching  # noqa: PLC0415 - as in `render`

    watching.watch(
        lambda: fetch(directory, timeout_s=5), render, as_plain, every_s=WATCH_S, as_json=as_json
    )


def show(found: Status) -> None:
    """Print the status for people."""
    from cfs.cli.output import overview  # noqa: PLC0415 - as in `render`

    overview.show(found)


def render(found: Status) -> RenderableType:
    """Give what people see, for a terminal of any width."""
    from cfs.cli.output import overview  # noqa: PLC0415 - programs, which read JSON, do not wait for it

    return overview.Overview(found)


def fetch(directory: Path, *, timeout_s: float = 20.0) -> Status:
    """Ask the root leader for the status. Raises early when too few metadata nodes are there."""
    return completed(ask_root(directory, "root.status", root.GetStatus(), timeout_s=timeout_s))


def completed(found: Status) -> Status:
    """Add which versions run where, if they differ and the leader is too old to say so."""
    if len({node.heartbeat.version for node in found.nodes if node.heartbeat}) < 2:
        return found
    from cfs.fs.root.health import conditions  # noqa: PLC0415 - only amid an upgrade

    if any(line.startswith(conditions.MIXED) for line in found.problems):
        return found
    problems = (*found.problems, *map(str, conditions.versions(found.nodes)))
    return msgspec.structs.replace(found, problems=problems)


def as_plain(found: Status) -> dict[str, Any]:
    """Give the status as plain values with names."""
    return {
        "cluster": found.map.name,
        "cluster_id": found.map.cluster_id.hex(),
        "epoch": found.map.epoch,
        "level": found.map.level,
        "site": found.site,
        "health": found.health,
        "problems": list(found.problems),
        "survives": {"storage_nodes": found.survives, "metadata_nodes": found.meta_survives},
        "profile": f"{found.map.profile.data}+{found.map.profile.parity}",
        "shards": found.map.shard_count,
        "root_leader": found.leader,
        "bytes": totals(found),
        "nodes": [{**_plain_node(n), "domain": d} for n, d in with_domains(found)],
        "workers": [_named(w) for w in found.workers],
    }


def _plain_node(node: NodeStatus) -> dict[str, Any]:
    plain = _named(node)
    beat = node.heartbeat
    plain["heartbeat"] = _named(beat) if beat else None
    if beat:
        plain["heartbeat"]["store"] = _plain_store(beat.store) if beat.store else None
        plain["heartbeat"]["groups"] = [_named(g) for g in beat.groups]
    return plain


def _plain_store(store: StoreStat) -> dict[str, Any]:
    disks = [{**_named(d), "disk_id": d.disk_id.hex()} for d in store.disks]
    return {**_named(store), "disks": disks}


def _named(value: msgspec.Struct) -> dict[str, Any]:
    return {f: getattr(value, f) for f in value.__struct_fields__}
