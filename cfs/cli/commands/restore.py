"""`cfs admin restore` and `cfs node recover-meta`: recover from lost metadata nodes."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.backup_store import Credentials, Endpoint, Region, open_store, report_proxy
from cfs.cli.commands.review import report_review
from cfs.cli.mounted import locate
from cfs.cli.node_files import acting_as_owner
from cfs.cli.output.meter import Meter
from cfs.cli.output.report import Events, report
from cfs.cli.survivor_check import require_lost_quorum
from cfs.cli.units import start_command
from cfs.core.api.cluster import Role
from cfs.core.api.last_state import Position
from cfs.core.errors import NotFound, Refused
from cfs.core.kv import Writer
from cfs.core.root.restore_review import Review
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.recovery.format import (
    find_master_key,
    read_manifest,
    root_state,
)
from cfs.fs.recovery.newer_map import adopt_map
from cfs.fs.recovery.newer_state import adopt_access, read_source
from cfs.fs.recovery.quorum import open_survivor, require_all_groups
from cfs.fs.recovery.restore import abort as abort_restore
from cfs.fs.recovery.restore import position_of, require_empty, restore_node
from cfs.fs.root.runtime.vault import Vault
from cfs.net.system import SystemEntropy
from cfs.net.wrapping import MASTER_KEY_BYTES

HELD = "replication and all deletions wait until you run cfs admin release"
ASKS = (
    "the node first takes the newest map and the withdrawn rights from the storage nodes;\n"
    "      cfs admin review then lists the credentials that they cannot vouch for\n"
)
Abort = Annotated[bool, typer.Option("--abort", help="Remove the unreleased restore in --dir.")]
AcceptLoss = Annotated[
    bool, typer.Option("--accept-loss", help="With --abort: give up the changes since the restore.")
]
MapFrom = Annotated[
    Path | None,
    typer.Option(
        help="A directory with a storage node's files 'map' and 'access'. Default: the restored "
        "node asks the storage nodes when it starts."
    ),
]
NoNewerMap = Annotated[
    bool,
    typer.Option(
        "--no-newer-map", help="Start with the backup's map, because every storage node's is lost."
    ),
]


def restore(
    source: Annotated[str, typer.Argument(help="The backup directory or s3://BUCKET/PREFIX.")],
    directory: Annotated[Path, typer.Option("--dir", help="The new metadata node's directory.")],
    key: Annotated[
        Path | None,
        typer.Option("--master-key", help="Master key file. Default: the key saved in SOURCE."),
    ] = None,
    name: Annotated[str, typer.Option("--backup", help="Backup name. Default: the newest.")] = "",
    node: Annotated[str, typer.Option(help="Metadata node to replace. Default: the first.")] = "",
    map_from: MapFrom = None,
    no_newer_map: NoNewerMap = False,  # noqa: FBT002
    log_file: Annotated[str, typer.Option(help="Log file. Default: standard error.")] = "",
    abort: Abort = False,  # noqa: FBT002
    accept_loss: AcceptLoss = False,  # noqa: FBT002
    endpoint: Endpoint = "",
    region: Region = "",
    credentials: Credentials = None,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Restore the metadata from a backup after losing all metadata nodes.

    Creates one metadata node with the name and address of a lost one. It needs the master key, and
    the storage nodes must still have the file data. Changes since the backup are lost. At its first
    start, the node takes the placement of data and the withdrawn rights from the storage nodes.
    """
    if abort:
        removed = abort_restore(directory, accept_loss=accept_loss)
        text = f"removed the restore in {directory}" if removed else f"{directory} has no restore"
        report("aborted", text, as_json=as_json, directory=directory, removed=removed)
        return
    if accept_loss:
        raise ConfigurationError("--accept-loss applies to --abort: leave it out")
    if no_newer_map and map_from is not None:
        raise ConfigurationError("--no-newer-map contradicts --map-from: leave one out")
    require_empty(directory)
    _require_local_disk(directory)
    objects = open_store(source, endpoint, region, credentials)
    report_proxy(objects)
    manifest = read_manifest(objects, name)
    state = root_state(objects, manifest)
    master = key.read_bytes() if key is not None else find_master_key(objects, state)
    if master is None:
        raise NotFound(f"the master key is not in {source}: specify it with --master-key FILE")
    if len(master) != MASTER_KEY_BYTES:
        raise Refused(f"{key} is not a master key; combine shares first with 'cfs key combine'")
    awaits_map = map_from is None and not no_newer_map
    review = None if awaits_map else _adopt(state, master, position_of(manifest, state), map_from)
    total = sum(group["records"] for group in manifest["groups"].values())
    replaced = restore_node(
        directory,
        objects,
        manifest,
        state,
        master,
        node=node,
        log_file=log_file,
        show_progress=partial(Meter, "restore", unit="records", total=total, as_json=as_json),
        awaits_map=awaits_map,
    )
    if review is not None:
        report_review(review, as_json=as_json)
    age_min = (time.time() - manifest["made_ms"] / 1000) / 60
    report(
        "restored",
        f"{replaced.name} is restored as of {age_min:.0f} minutes ago; later changes are "
        "missing, and files whose data was deleted since cannot be read\n"
        "start all storage nodes: a job locates the data that has moved since (cfs admin jobs)\n"
        f"next: cfs serve meta --dir {directory}; join other metadata nodes; mount again;\n"
        "      cfs admin fsck and cfs admin scrub --deep report missing data\n"
        f"{ASKS * awaits_map}{HELD}",
        as_json=as_json,
        name=replaced.name,
        directory=directory,
        made_ms=manifest["made_ms"],
    )


def _adopt(state: Writer, master: bytes, backup: Position, map_from: Path | None) -> Review | None:
    """Apply the files of one storage node, if any, to a backup's root state."""
    now_ms = time.time_ns() // 1_000_000
    sources = [] if map_from is None else [read_source(map_from)]
    for source in sources:
        adopt_map(state, source.map, now_ms)
    return adopt_access(state, Vault(master, SystemEntropy()), sources, backup, now_ms)


def _require_local_disk(directory: Path) -> None:
    """Raise Refused if the new metadata node's directory is itself on a CFS mount."""
    try:
        mount = locate(directory).root
    except Refused:
        return  # not on a CFS mount
    raise Refused(f"{directory} is on {mount}, a mount of CFS: a metadata node needs a local disk")


def recover_meta(
    directory: Annotated[Path, typer.Option("--dir", help="The surviving node's directory.")],
    confirmed: Annotated[  # noqa: FBT002
        bool,
        typer.Option(
            "--accept-loss", help="Accept losing the changes that only the lost nodes had."
        ),
    ] = False,
    as_json: Events = False,  # noqa: FBT002
) -> None:
    """Recover from a lost quorum, using one surviving metadata node.

    Use this only if a majority of the metadata nodes is permanently lost. Stop the survivor first.
    It becomes the only voter of its Raft groups, and acknowledged changes that had not reached it
    are lost. The command refuses while enough of the other nodes answer to form a quorum.
    """
    with acting_as_owner(directory):
        _recover(directory, confirmed=confirmed, as_json=as_json)


def _recover(directory: Path, *, confirmed: bool, as_json: bool) -> None:
    node_directory = NodeDirectory(directory)
    member = node_directory.membership()
    if processes.running(directory) is not None:
        raise Refused(f"{member.name} is running: stop it first")
    with open_survivor(node_directory) as survivor:
        replicas = survivor.replicas
        if node_directory.load_map() is not None:  # without it, no other node is known
            require_lost_quorum(directory)
        if not as_json:
            typer.echo(f"{member.name} has {len(replicas)} groups:")
        for number, replayed in sorted(replicas.items()):
            last = replayed.entries[-1].index if replayed.entries else replayed.snapshot.index
            term = replayed.state.term
            message = f"  group {number}: up to entry {last} of term {term}"
            report("found", message, as_json=as_json, group=number, last=last, term=term)
        if replicas and (cluster_map := node_directory.load_map()) is not None:
            require_all_groups(member.name, replicas, cluster_map.shard_count)
        if not confirmed:
            raise Refused(
                "nothing was changed. Changes acknowledged after these entries will be "
                "lost; run again with --accept-loss if the other nodes are permanently "
                "gone. If this is the only metadata node, cfs node restore-meta loses less"
            )
        survivor.make_sole_voter()
    report(
        "recovered",
        f"{member.name} is the only voter of its groups\n"
        f"next: {start_command(Role.META, directory)}; "
        "the lost nodes are removed and revoked, so join new ones; then run cfs admin fsck\n"
        f"{HELD}",
        as_json=as_json,
        name=member.name,
        groups=len(replicas),
    )
