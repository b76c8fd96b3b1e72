"""`cfs status`: an overview of the cluster, as text or JSON."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from cfs.cli import local_losses
from cfs.cli.calls import call_root
from cfs.cli.location import ADMIN, AnyMemberOrUser
from cfs.cli.output import data_paths
from cfs.cli.output.totals import size as size  # noqa: PLC0414
from cfs.core.api import root
from cfs.core.api.methods import ROOT_STATUS
from cfs.core.api.root import NodeStatus, Status
from cfs.core.api.store import StoreStat
from cfs.core.errors import CfsError
from cfs.fs.display.tolerance import disks_survived
from cfs.fs.display.totals import totals, with_domains
from cfs.fs.node.discovery import identities

if TYPE_CHECKING:
    from rich.console import RenderableType

WATCH_S = 2.0


def status(
    directory: AnyMemberOrUser = ADMIN,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,  # noqa: FBT002
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until Ctrl-C.")] = False,  # noqa: FBT002
) -> None:
    """Show the cluster's health, nodes and capacity.

    Start here when something seems wrong. It shows how many more machines and disks the cluster can
    lose, and lists each problem with the action to take. For any user, it also names the files
    that this machine's mounts have lost, and the programs that they have stopped.
    """
    if watch:
        _watch(directory, as_json=as_json)
    try:
        cluster = fetch(directory)
    except CfsError:
        for identity in identities(directory)[:1]:
            found = local_losses.find(cluster_id=identity.member.cluster_id)
            local_losses.show(found, as_error=as_json)
        raise
    # A question keeps a mount busy for a moment, so mounts are asked only with a reason.
    may_have_lost = "client_losses" in cluster.problem_kinds or cluster.volume
    found = local_losses.find(cluster_id=cluster.map.cluster_id) if may_have_lost else []
    if as_json:
        local = {"local_losses": found} if found else {}
        typer.echo(json.dumps(as_plain(cluster) | local, indent=2))
    else:
        show(cluster)
        local_losses.show(found)


def _watch(directory: Path, *, as_json: bool) -> None:
    from cfs.cli.output import watching  # noqa: PLC0415 - slow import

    watching.watch(
        lambda: fetch(directory, timeout_s=5), render, as_plain, every_s=WATCH_S, as_json=as_json
    )


def show(cluster: Status) -> None:
    """Print the cluster status as text."""
    from cfs.cli.output import overview  # noqa: PLC0415 - slow import

    overview.show(cluster)


def render(cluster: Status) -> RenderableType:
    """Return the cluster status as a renderable that adapts to the terminal width."""
    from cfs.cli.output import overview  # noqa: PLC0415 - slow, and not needed for JSON

    return overview.Overview(cluster)


def fetch(directory: Path, *, timeout_s: float = 20.0) -> Status:
    """Fetch the cluster status, failing early if the root Raft group has no quorum."""
    return with_version_warning(
        call_root(directory, ROOT_STATUS, root.GetStatus(), timeout_s=timeout_s)
    )


def with_version_warning(cluster: Status) -> Status:
    """Add the mixed-versions warning to a status if the leader is too old to report it."""
    if len({node.heartbeat.version for node in cluster.nodes if node.heartbeat}) < 2:
        return cluster
    from cfs.fs.root.cluster.health import conditions  # noqa: PLC0415 - only during an upgrade

    if any(line.startswith(conditions.MIXED) for line in cluster.problems):
        return cluster
    problems = (*cluster.problems, *map(str, conditions.versions(cluster.nodes)))
    return msgspec.structs.replace(cluster, problems=problems)


def as_plain(cluster: Status) -> dict[str, Any]:
    """Convert the cluster status to the dictionary that `--json` prints."""
    return {
        "cluster": cluster.map.name,
        "cluster_id": cluster.map.cluster_id.hex(),
        "epoch": cluster.map.epoch,
        "level": cluster.map.level,
        "site": cluster.site,
        "tier": msgspec.to_builtins(cluster.tier),
        **({"classes": msgspec.to_builtins(cluster.classes)} if cluster.classes else {}),
        **({"volume": cluster.volume} if cluster.volume else {}),
        "health": cluster.health,
        "problems": list(cluster.problems),
        "causes": list(cluster.summary),
        "survives": {"storage_nodes": cluster.survives, "metadata_nodes": cluster.meta_survives},
        "survives_disks": disks_survived(cluster),
        "weaker": cluster.weaker,
        "profile": f"{cluster.map.profile.data}+{cluster.map.profile.parity}",
        "shards": cluster.map.shard_count,
        "root_leader": cluster.leader,
        "bytes": totals(cluster),
        "writable": cluster.writable,
        "nodes": [{**_plain_node(n), "domain": d} for n, d in with_domains(cluster)],
        "gateways": [msgspec.to_builtins(gateway) for gateway in cluster.gateways],
        "service_addresses": [_as_dict(address) for address in cluster.addresses],
        "data_paths": data_paths.by_path(cluster),
        "workers": [_as_dict(w) for w in cluster.workers],
    }


def _plain_node(node: NodeStatus) -> dict[str, Any]:
    plain = _as_dict(node)
    heartbeat = node.heartbeat
    plain["heartbeat"] = _as_dict(heartbeat) if heartbeat else None
    if heartbeat:
        del plain["heartbeat"]["requests"]  # internal; the metrics have the latencies
        for field in ("native", "native_clients", "python_clients"):  # shown in `data_paths`
            del plain["heartbeat"][field]
        plain["heartbeat"]["store"] = _plain_store(heartbeat.store) if heartbeat.store else None
        plain["heartbeat"]["groups"] = [_as_dict(g) for g in heartbeat.groups]
    return plain


def _plain_store(store: StoreStat) -> dict[str, Any]:
    disks = [{**_as_dict(d), "disk_id": d.disk_id.hex()} for d in store.disks]
    return _as_dict(store) | {
        "disks": disks,
        "tier": store.tier and _as_dict(store.tier),
        "scrub": store.scrub and _as_dict(store.scrub),
        "warning_codes": [_as_dict(c) | {"disk_id": c.disk_id.hex()} for c in store.warning_codes],
        "disk_groups": [[disk_id.hex() for disk_id in group] for group in store.disk_groups],
    }


def _as_dict(value: msgspec.Struct) -> dict[str, Any]:
    return {f: getattr(value, f) for f in value.__struct_fields__}
