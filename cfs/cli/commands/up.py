"""`cfs up`: create or restart a single-machine cluster, mount it and test the mount.

STATE/meta1..  STATE/storage1..   node directories
STATE/admin    STATE/client       identities
"""

from __future__ import annotations

import importlib
import os
import random
import socket
import time
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import trio
import typer

from cfs.cli import (
    embedded_s3,
    reinstall,
    up_disks,
    up_foreground,
    up_gateway,
    up_key,
    up_plan,
    up_state,
)
from cfs.cli.commands import cluster, members, mount
from cfs.cli.commands.down import stop_cluster
from cfs.cli.commands.status import fetch, show
from cfs.cli.commands.umount import is_gone
from cfs.cli.location import UpState
from cfs.cli.mount_check import smoke_test
from cfs.cli.output.report import Json, report
from cfs.core import levels
from cfs.core.api.admin import S3Secret
from cfs.core.api.cluster import ClusterMap, NodeState, Profile
from cfs.core.api.gateways import GATEWAYS_LEVEL
from cfs.core.api.root import Status
from cfs.core.errors import CfsError, DeadlineExceeded, Refused
from cfs.core.ids import ROOT_INO
from cfs.fs.console import launcher
from cfs.fs.disk.whole import remove_directory
from cfs.fs.display.escaping import quoted
from cfs.fs.gateway.fuse.mount_table import KIND, mount_at, resolved
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.daemons import daemons, daemons_of, is_foreign, is_local, keeper_of, was_revived
from cfs.fs.node.discovery import STATE, remember
from cfs.fs.node.process import configuration_of
from cfs.fs.node.quantity import ConfigurationError, parse_profile, profile_for
from cfs.fs.root.bootstrap import PLACEMENT_COUNT, SHARD_COUNT

if TYPE_CHECKING:
    from cfs.cli.up_metrics import Addresses

HOST = "127.0.0.1"
UNOWNED_FILE = "meta1/unowned"
"""Exists until the root directory of a new cluster belongs to the user who created it."""
READY_S = 60.0
SETTLE_S = 5.0
"""How long to wait for existing nodes to send a heartbeat to a new leader."""
HEARTBEAT_WAIT_S = 20.0
"""How long to wait for a restarted node to send a heartbeat or exit, and for the mirror."""
LOG_FILE = "log/node.log"
OUTPUT_FILE = "log/output.log"
PORTS_FROM = 10_000
LOCAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
"""The kernel's ephemeral port range."""
Mountpoint = Annotated[Path, typer.Option("--mount", help="The mount point.", parser=Path)]
Metas = Annotated[
    int,
    typer.Option(
        "--meta", help="Metadata nodes; the default is for a new cluster, and 1 with only --disk."
    ),
]
Storages = Annotated[
    int, typer.Option("--storage", help="Storage nodes; the default is for a new cluster.")
]
Disks = Annotated[
    list[Path] | None,
    typer.Option(
        "--disk",
        help="A directory for data; repeat for each disk. They belong to one storage node, or are "
        "dealt to the --storage nodes in turn.",
        parser=Path,
    ),
]
DisksIn = Annotated[
    Path | None,
    typer.Option(
        help="Use each directory in this one as a disk, and add new ones at later starts.",
        parser=Path,
    ),
]
ProfileText = Annotated[
    str, typer.Option(help="Erasure coding profile. Default: 2+1, or 4+2 from six nodes or disks.")
]
Shards = Annotated[
    int | None, typer.Option(help=f"Initial metadata shards. Default: {SHARD_COUNT}.")
]
Groups = Annotated[
    int | None, typer.Option(help=f"Initial placement groups. Default: {PLACEMENT_COUNT}.")
]
Follow = Annotated[
    Path | None, typer.Option(help="Create a secondary site from this `cfs site invite` file.")
]
Trial = Annotated[
    bool, typer.Option("--trial/--no-trial", help="Test the mount by writing and reading 1 MiB.")
]
WithMetrics = Annotated[
    bool, typer.Option("--metrics", help="Serve /metrics and write a Prometheus configuration.")
]
NewestLevel = Annotated[
    bool,
    typer.Option(
        "--newest-level",
        help="Create the cluster at the newest feature level, even with --follow.",
    ),
]
Smb = Annotated[
    bool,
    typer.Option("--smb", help="Also serve SMB on loopback, like --nfs. Needs root and Samba."),
]
Nfs = Annotated[
    bool,
    typer.Option("--nfs", help="Also serve NFS on loopback."),
]
S3 = Annotated[str, typer.Option("--s3", help="Serve S3 at HOST:PORT, or :PORT for all addresses.")]
NoMount = Annotated[
    bool, typer.Option("--no-mount", help="Mount nothing, so that FUSE is not needed; see --s3.")
]
Foreground = Annotated[
    bool,
    typer.Option("--foreground", help="Keep running, and stop the cluster at SIGTERM or Ctrl-C."),
]


def up(
    context: typer.Context,
    state: UpState = STATE,
    mountpoint: Mountpoint = Path("mnt"),
    metas: Metas = 3,
    storages: Storages = 3,
    disks: Disks = None,
    profile: ProfileText = "",
    shards: Shards = None,
    groups: Groups = None,
    name: Annotated[str, typer.Option(help="Name of the cluster.")] = "local",
    follow: Follow = None,
    tried: Trial = True,  # noqa: FBT002
    metrics: WithMetrics = False,  # noqa: FBT002
    as_json: Json = False,  # noqa: FBT002
    level: cluster.Level = None,
    newest_level: NewestLevel = False,  # noqa: FBT002
    nfs: Nfs = False,  # noqa: FBT002
    smb: Smb = False,  # noqa: FBT002
    s3: S3 = "",
    no_mount: NoMount = False,  # noqa: FBT002
    foreground: Foreground = False,  # noqa: FBT002
    disks_in: DisksIn = None,
) -> None:
    """Start a cluster on this machine and mount it.

    Use this to try CFS, or for development. Running it again restarts any stopped processes and
    keeps the data. For several machines, use `cfs cluster init`.

    It prints an S3 access key. To choose that key, set CFS_S3_ACCESS_KEY and CFS_S3_SECRET_KEY.
    """
    protocols, turn = up_gateway.protocols(nfs=nfs, smb=smb), _take_turn(context, state)
    key, is_restored = up_key.requested(), _is_restored(state)
    exists, point = _has_cluster(state) or is_restored, None if no_mount else mountpoint
    disks, metas, storages = _with_disks(context, state, point, disks or [], disks_in)
    dealt = up_disks.deal(state, disks, storages)
    places = storages if exists else up_disks.count_devices(dealt) or storages
    requested = parse_profile(profile) if profile else profile_for(places)
    _check_outlets(context, state, disks, point, s3)
    if not exists:
        _check_places(state, disks, dealt, requested, level)
        _check_counts(metas, storages, requested, places)
        chosen = _level(level, newest=newest_level, protocols=protocols)
        _create(state, requested, shards, groups, name, follow, chosen)
    elif follow is not None and not is_restored:
        _check_followed(state, follow)
    _note_state(state, dealt, is_new_secondary=not exists and follow is not None)
    counts = _counts(context, state, metas, storages, has_disks=bool(disks))
    wanted = up_plan.save(state, counts.get("meta", 0), counts.get("storage", 0))

    def start() -> None:
        present = up_plan.without_removed(state, up_plan.present(state, wanted))
        addresses = _addresses(state) if metrics else NoMetrics()
        since_ms, stopped = time.time_ns() // 1_000_000, list(_missing(state, present))
        running = _start_cluster(state, wanted, present, addresses, counts, exists=exists)
        if follow is not None and is_restored:  # only the running node can rewrite its site link
            _check_followed(state, follow, wait_s=HEARTBEAT_WAIT_S)
        if not no_mount:
            _mount(state, mountpoint, addresses)
        hints = _gateway(state, protocols, s3, addresses, is_restored=is_restored)
        up_key.withhold(state, key if is_restored else None)
        status = _settled_status(state, stopped, since_ms)
        test_result = _test_mount(mountpoint, status) if point and tried else ""
        warnings = _unapplied(context, status.map, present, exists=exists)
        warnings += map(str, _missing(state, running).values())
        hints += addresses.write()
        _report(status, state, point, test_result, warnings, hints, key, as_json=as_json)
        if status.health == "down" and not foreground:  # a container stays up for the repair
            raise _not_ready(state, "; ".join(status.summary))
        turn.close()  # --foreground keeps running

    if foreground:
        up_foreground.run(state, start, lambda: stop_cluster(state, as_json=as_json, discard=True))
    else:
        start()


def _take_turn(context: typer.Context, state: Path) -> ExitStack:
    """Lock and check the state directory; the lock ends with the returned stack or the command."""
    turn = context.with_resource(ExitStack())
    turn.enter_context(up_state.locked(state))
    processes.wait_for_ending(state)
    up_state.require_not_installed(state)
    up_state.require_no_original(state)
    up_state.require_not_elsewhere(state)
    up_state.require_no_orphans(state)
    _warn(up_state.ownership_warnings(state))
    return turn


def _warn(problems: Iterable[object]) -> None:
    for problem in problems:
        typer.echo(f"! {problem}", err=True)


def _has_cluster(state: Path) -> bool:
    """Return whether the state has a configured cluster, after finishing an interrupted one."""
    if _is_half_created(state):
        cluster.finish_creation(state / "meta1", state / "admin", LOG_FILE)
    return (state / "admin" / FILE_NAME).exists()


def _note_state(state: Path, dealt: up_disks.Dealt, *, is_new_secondary: bool) -> None:
    """Remember the state directory, its disks, and whether its root is still to get its owner."""
    up_disks.remember(state, dealt)
    up_state.note_place(state)
    is_secondary = is_new_secondary or (state / "meta1" / "site").exists()
    if os.geteuid() and _is_unstarted(state) and not is_secondary:
        (state / UNOWNED_FILE).touch()
    remember(state)


def _counts(
    context: typer.Context, state: Path, metas: int, storages: int, *, has_disks: bool
) -> dict[str, int]:
    """Return the requested numbers of nodes by role. The defaults apply only to the first plan."""
    if not up_plan.exists(state):
        return {"meta": metas, "storage": storages}
    return _given_counts(context) | ({"storage": storages} if has_disks else {})


def _given_counts(context: typer.Context) -> dict[str, int]:
    """Return the numbers of nodes on the command line, by role."""
    roles = (role for role in ("meta", "storage") if _is_given(context, f"{role}s"))
    return {role: context.params[f"{role}s"] for role in roles}


def _with_disks(
    context: typer.Context,
    state: Path,
    mountpoint: Path | None,
    disks: list[Path],
    disks_in: Path | None,
) -> tuple[list[Path], int, int]:
    """Return all disks and the numbers of nodes; with disks, the default is one of each kind."""
    metas, storages = context.params["metas"], context.params["storages"]
    has_storages = _is_given(context, "storages")
    if disks_in is not None:
        if disks or (has_storages and storages != 1):
            raise ConfigurationError(
                "--disks-in names all disks of one storage node; omit --disk and --storage"
            )
        disks = up_disks.found_in(disks_in, state / "storage1", mountpoint)
    if has_storages or not (disks or disks_in):
        return disks, metas, storages
    return disks, metas if _is_given(context, "metas") else 1, 1


def _is_restored(state: Path) -> bool:
    """Return whether the state has a metadata node, but has lost its administrator."""
    meta = state / "meta1"
    has_admin = (state / "admin" / FILE_NAME).exists() or (meta / "admin").exists()
    return NodeDirectory(meta).exists() and (meta / FILE_NAME).exists() and not has_admin


def _is_unstarted(state: Path) -> bool:
    """Return whether the state has a new cluster whose first node has never run."""
    meta = state / "meta1"
    return (meta / "genesis").exists() and not (meta / "wal").exists()


def _is_half_created(state: Path) -> bool:
    """Return whether `cfs up` was interrupted between creating a cluster and configuring it."""
    meta = NodeDirectory(state / "meta1")
    if any(state.glob("admin/*")) or not (_is_unstarted(state) and meta.exists()):
        return False
    if (meta.path / FILE_NAME).exists() and configuration_of(meta.path).log.file != LOG_FILE:
        return False  # `cfs cluster init` has created it
    return (meta.path / "admin").exists()


def _start_cluster(
    state: Path,
    wanted: list[tuple[str, str]],
    present: list[tuple[str, str]],
    addresses: Addresses | NoMetrics,
    counted: Collection[str],
    *,
    exists: bool,
) -> list[tuple[str, str]]:
    """Start the present nodes, add the other wanted ones, and return all that have started."""
    failed = _start_all(state, present, addresses)
    is_restored = _is_restored(state)
    if failed and (not exists or is_restored):
        raise next(iter(failed.values()))
    _warn(failed.values())
    if is_restored:
        members.create_admin(state / "meta1", state / "admin", "admin")
    new = [(role, name) for role, name in wanted if not (state / name / FILE_NAME).exists()]
    client = [] if (state / "client" / FILE_NAME).exists() else [("client", "client")]
    if new or (client and not is_restored):
        _until_answering(state)
    if not is_restored:
        new = up_plan.without_deleted(state, new, counted)
    new = [node for node in new if _add_node(state, *node)]
    if client and not is_restored:  # before the new processes keep the machine busy
        _join(state, *client[0])
    for problem in _start_all(state, new, addresses).values():
        raise problem
    if is_restored and client:  # its revocation waits until the mirror has found its disks
        _join(state, *client[0])
    _until_ready(state, [] if is_restored else new)  # a data disk may have been lost too
    if (state / UNOWNED_FILE).exists():
        trio.run(_own_root, state / "admin")
        (state / UNOWNED_FILE).unlink()
    return [node for node in present + new if node[1] not in failed]


def _add_node(state: Path, role: str, name: str) -> bool:
    """Join a node. Warn and return False if the cluster has it, but its directory is lost."""
    directory, was_there = state / name, os.path.lexists(state / name)
    try:
        _join(state, role, name, up_disks.remembered(directory))
    except Refused as error:
        if error.detail.get("reason") != "name":
            raise
        if not was_there:  # it would be in the way of the original
            remove_directory(directory)
        _warn([up_plan.advice_for_lost(state, role, name)])
        return False
    return True


async def _own_root(directory: Path) -> None:
    """Make the caller own the root directory, so that it can create files and buckets."""
    from cfs.fs.node.client_node import open_files  # noqa: PLC0415 - slow import

    async with open_files(directory) as files:
        await files.setattr(ROOT_INO, uid=os.geteuid(), gid=os.getegid())


def _mount(state: Path, mountpoint: Path, addresses: Addresses | NoMetrics) -> None:
    """Mount the cluster unless the mount point already has its live mount. Raises Refused."""
    _check_mount(state, mountpoint)  # again, because the nodes take a while to start
    gone = is_gone(mountpoint)  # mount on top of a dead mount, so no write reaches the local disk
    if not gone:
        mountpoint.mkdir(parents=True, exist_ok=True)
    if gone or mount_at(mountpoint) is None:
        listen = addresses.choose(["client"]).get("client", "")
        embedded_s3.prepare(state, HOST, free_port(_ports(state)))
        mount.start(mountpoint, state / "client", mount.View(), metrics=listen)


def _test_mount(mountpoint: Path, status: Status) -> str:
    """Run the smoke test, unless the cluster is read-only, or down so that it would block."""
    return "" if status.health == "down" or status.map.follows else smoke_test(mountpoint)


def _gateway(
    state: Path,
    protocols: list[str],
    s3: str,
    addresses: Addresses | NoMetrics,
    *,
    is_restored: bool,
) -> list[str]:
    """Start the gateway if this or an earlier run asked for it; return the mount commands."""
    name = up_gateway.NAME
    if not (protocols or s3 or up_gateway.was_requested(state)):
        return []
    if not (state / name / FILE_NAME).exists():
        _join(state, "gateway", name)
    metrics = addresses.choose([name]).get(name, "")
    return up_gateway.start(
        state, protocols, s3, lambda: free_port(_ports(state)), metrics, grant=not is_restored
    )


def _console(state: Path) -> str:
    """Start the web console and return its URL. The cluster also works without it."""
    try:
        return launcher.ensure_running(state / "admin")[0]
    except (OSError, processes.ProcessError) as error:
        typer.echo(f"! the web console did not start ({error}); run cfs console later", err=True)
        return ""


def _report(
    status: Status,
    state: Path,
    mountpoint: Path | None,
    test_result: str,
    warnings: list[str],
    last: list[str],
    key: S3Secret | None,
    *,
    as_json: bool,
) -> None:
    """Print the cluster status, the mount point and the smoke test result."""
    mountpoint = mountpoint and mountpoint.absolute()
    if not as_json:
        show(status)
    if mountpoint and not up_gateway.s3_url(state):
        warnings = warnings + embedded_s3.warnings(state)
    _warn(warnings + up_gateway.warnings(state))
    console = _console(state)
    url = up_gateway.s3_url(state) or embedded_s3.url(state)
    if key is not None and not url:
        raise ConfigurationError(f"{up_key.ACCESS_VARIABLE} is set, but S3 is not served; add --s3")
    lines = [
        f"mounted at {mountpoint}" if mountpoint else "",
        test_result,
        url and up_key.connection_hint(state, url, key),
        console and f"web:   {console}  sign in: cfs console --dir {quoted(state / 'admin')}",
        f"check: cfs status --dir {quoted(state / 'admin')} --watch",
        f"stop:  cfs down --state {quoted(state)}",
        *last,
    ]
    report(
        "started",
        "\n".join(filter(None, lines)),
        as_json=as_json,
        mountpoint=mountpoint,
        state=state.absolute(),
        health=status.health,
        problems=status.problems,
        causes=status.summary,
        trial=test_result,
        console=console,
    )


def _unapplied(
    context: typer.Context, cluster_map: ClusterMap, nodes: list[tuple[str, str]], *, exists: bool
) -> list[str]:
    """Return a warning for each option on the command line that has had no effect."""
    given = context.params
    profile = parse_profile(given["profile"]) if given["profile"] else None
    name = given["name"] if exists and _is_given(context, "name") else None
    return [
        *unapplied_options(
            cluster_map, profile, given["shards"], given["groups"], given["level"], name
        ),
        *up_plan.unapplied_counts(nodes, _given_counts(context)),
    ]


def unapplied_options(
    cluster_map: ClusterMap,
    profile: Profile | None,
    shards: int | None,
    groups: int | None,
    level: int | None = None,
    name: str | None = None,
) -> list[str]:
    """Return a warning for each `cfs up` option that cannot apply to an existing cluster."""
    warnings = []
    if profile not in (None, cluster_map.profile):
        warnings.append(
            "the profile stays "
            f"{cluster_map.profile.data}+{cluster_map.profile.parity}; change it with "
            f"'cfs admin profile set {profile.data}+{profile.parity}'"
        )
    if shards not in (None, cluster_map.shard_count):
        warnings.append(
            f"the cluster keeps its {cluster_map.shard_count} shards; add more with "
            "'cfs admin shards set'"
        )
    count = len(cluster_map.placement) // (len(cluster_map.classes) + 1)
    if groups not in (None, count):
        warnings.append(
            f"the cluster keeps its {count} placement groups; split them "
            "with 'cfs admin groups set'"
        )
    if level not in (None, cluster_map.level):
        warnings.append(
            f"the cluster keeps its feature level {cluster_map.level}; raise it with "
            "'cfs admin upgrade finish'"
        )
    if name is not None and name != cluster_map.name:
        warnings.append(
            f"the cluster keeps its name {cluster_map.name}; for a new one, choose another --state"
        )
    return warnings


def _level(level: int | None, *, newest: bool, protocols: list[str]) -> int | None:
    """Return the feature level that the options ask for, or None for the default."""
    if newest and level not in (None, levels.newest()):
        raise ConfigurationError(f"--level {level} contradicts --newest-level: omit one of them")
    if protocols and level is not None and level < GATEWAYS_LEVEL:
        raise ConfigurationError(
            f"--{protocols[0]} needs feature level {GATEWAYS_LEVEL} or higher: omit --level {level}"
        )
    return level or (levels.newest() if newest or protocols else None)


def _check_places(
    state: Path, disks: list[Path], dealt: up_disks.Dealt, profile: Profile, level: int | None
) -> None:
    """Raise CfsError unless the state directory and the disks can take a new cluster."""
    up_state.require_no_clash(state)
    up_disks.require_apart(state, disks)
    reinstall.require_unused(disks, state / "meta1")
    up_disks.check_profile(dealt, profile, level)


def _check_counts(metas: int, storages: int, profile: Profile, places: int) -> None:
    """Raise ConfigurationError if there are too few nodes for a working cluster."""
    if metas < 1 or storages < 1:
        raise ConfigurationError(
            "a cluster needs more nodes; use at least one metadata node and one storage node"
        )
    if profile.total > places:
        best = profile_for(storages)
        raise ConfigurationError(
            f"the profile {profile.data}+{profile.parity} needs {profile.total} storage nodes: "
            f"write --storage {profile.total}, or --profile {best.data}+{best.parity}"
        )


def _check_followed(state: Path, invitation: Path, *, wait_s: float = 0) -> None:
    """Raise Refused unless the existing cluster is a secondary of the inviting site."""
    from cfs.cli.joining import read_token  # noqa: PLC0415 - only --follow needs it
    from cfs.net.token import decode_token  # noqa: PLC0415

    site_home = NodeDirectory(state / "meta1" / "site")
    wanted = decode_token(read_token("", invitation)).cluster_id
    deadline = time.monotonic() + wait_s
    while not site_home.exists() and time.monotonic() < deadline:
        time.sleep(0.2)
    if not site_home.exists() or site_home.membership().cluster_id != wanted:
        raise Refused(
            f"{state} holds a cluster that is not a secondary of the site that issued "
            f"{invitation}: a secondary must be a new cluster, so choose another "
            "--state, or omit --follow"
        )


def _check_outlets(
    context: typer.Context, state: Path, disks: list[Path], mountpoint: Path | None, s3: str
) -> None:
    """Raise CfsError unless the cluster can be mounted and serve S3 as requested."""
    if mountpoint is None:
        _check_no_mount(context)
    else:
        _check_mount(state, mountpoint)
        up_disks.require_outside(mountpoint, [state, *disks])
    up_gateway.check_s3(state, s3)


def _check_mount(state: Path, mountpoint: Path) -> None:
    """Raise Refused if the path is unusable or taken, or this cluster is mounted elsewhere."""
    point, client = resolved(mountpoint), Path(resolved(state / "client"))
    top, claimed = mount_at(point), processes.running(client)
    if (top is None and os.path.lexists(mountpoint)) or (top is not None and top.kind != KIND):
        mount.check_mountpoint(mountpoint)
    ours = daemons_of(client)
    # A revived daemon has no pid file until the nodes run, and before it there is only its keeper.
    is_here = any(d.mountpoint == point for d in ours) or keeper_of(mountpoint, client) is not None
    serving = [d for d in ours if claimed is not None or (was_revived(d) and is_local(d.pid))]
    if serving and not is_here:
        raise Refused(
            f"this cluster is mounted at {serving[0].mountpoint} already: use that path with "
            f"--mount, or first run 'cfs umount {quoted(serving[0].mountpoint)}'"
        )
    if top is None or (is_here and not is_foreign(top, client)):
        return
    if daemons(mountpoint) or not is_gone(mountpoint):
        raise Refused(f"{mountpoint} is a mount of another cluster; choose another --mount")


def _check_no_mount(context: typer.Context) -> None:
    if _is_given(context, "mountpoint") or (
        _is_given(context, "tried") and context.params["tried"]
    ):
        raise ConfigurationError("--mount and --trial contradict --no-mount; omit one of them")


def _is_given(context: typer.Context, parameter: str) -> bool:
    source = context.get_parameter_source(parameter)
    return source is not None and source.name != "DEFAULT"


def _create(
    state: Path,
    profile: Profile,
    shards: int | None,
    groups: int | None,
    name: str,
    follow: Path | None,
    level: int | None,
) -> None:
    cluster.create(
        directory=state / "meta1",
        host=HOST,
        port=free_port(),
        admin=state / "admin",
        name=name,
        node="meta1",
        domain="",
        profile=f"{profile.data}+{profile.parity}",
        shards=SHARD_COUNT if shards is None else shards,
        groups=PLACEMENT_COUNT if groups is None else groups,
        log_file=LOG_FILE,
        followed=None if follow is None else cluster.join_primary(state / "meta1", name, follow),
        level=level,
    )


def _join(state: Path, role: str, name: str, disks: tuple[Path, ...] = ()) -> None:
    everywhere = role == "client" and fetch(state / "admin").map.level >= levels.VOLUMES
    listens = role in {"meta", "storage"}
    if not listens and not NodeDirectory(state / name).exists():
        reinstall.release_name(state / "admin", role, name)
    token = members.make_token(state / "admin", role, all_volumes=everywhere)
    members.enrol_here(
        directory=state / name,
        token=token,
        name=name,
        role=role,
        host=HOST if listens else "",
        port=free_port(_ports(state)) if listens else 0,
        domain=name if listens else "",
        disks=disks,
        log_file=LOG_FILE,
    )


class NoMetrics:
    """A no-op allocator of metrics addresses, used when `cfs up` runs without --metrics."""

    def choose(self, names: Iterable[str]) -> dict[str, str]:
        """Assign no metrics addresses, because metrics are disabled."""
        del names
        return {}

    def write(self) -> list[str]:
        """Write no Prometheus configuration, because metrics are disabled."""
        return []


def _addresses(state: Path) -> Addresses:
    """Return the object that assigns each process its Prometheus listen address.

    Its module is imported on demand.
    """
    module = importlib.import_module("cfs.cli.up_metrics")
    addresses: Addresses = module.Addresses(state, free_port)
    return addresses


def _start_all(
    state: Path, nodes: list[tuple[str, str]], addresses: Addresses | NoMetrics
) -> dict[str, processes.ProcessError]:
    """Start the stopped nodes in parallel, since most of a start is import time.

    Returns the errors by node name, because an existing cluster may work without those nodes.
    """
    listen = addresses.choose(name for _, name in nodes)

    def start(node: tuple[str, str]) -> None:
        role, name = node
        directory = state / name
        words = ["serve", role, "--dir", str(directory.absolute())]
        words += ["--metrics", listen[name]] if name in listen else []
        with suppress(processes.ProcessError):
            processes.start(words, directory, directory / OUTPUT_FILE)

    waiting = [n for n in nodes if processes.running(state / n[1]) is None]
    with ThreadPoolExecutor(max(1, len(waiting))) as pool:
        list(pool.map(start, waiting))
    return _missing(state, nodes)


def _missing(state: Path, nodes: list[tuple[str, str]]) -> dict[str, processes.ProcessError]:
    """Return an error with the last output line for each node that is not running."""
    outputs = {n: state / n / OUTPUT_FILE for _, n in nodes if processes.running(state / n) is None}
    return {
        name: processes.ProcessError(
            f"{name} is not running; {output} ends with: {processes.last_line(output)}"
        )
        for name, output in outputs.items()
    }


def _until_answering(state: Path) -> None:
    """Wait up to `READY_S` for a leader, which on a slow machine outlasts a request's timeout."""
    deadline = time.monotonic() + READY_S
    while time.monotonic() < deadline:
        with suppress(CfsError):
            fetch(state / "admin", timeout_s=5)
            return
        _require_any_running(state, "meta")
        time.sleep(0.2)


def _until_ready(state: Path, new: list[tuple[str, str]]) -> None:
    """Wait until the cluster is ready, as `up_plan.is_ready` defines it.

    Raises ProcessError if a new node exits, and DeadlineExceeded.
    """
    deadline = time.monotonic() + READY_S
    problem = "no response"
    while time.monotonic() < deadline:
        for ended in _missing(state, new).values():
            raise ended
        try:
            status = fetch(state / "admin", timeout_s=5)
        except CfsError as error:
            _require_any_running(state, "meta")
            problem = str(error)
            continue
        if up_plan.is_ready(status, new):
            return
        if status.health == "down":
            _require_any_running(state, "storage")
        problem = "; ".join(status.summary)
        time.sleep(0.2)
    raise _not_ready(state, problem)


def _require_any_running(state: Path, role: str) -> None:
    """Raise DeadlineExceeded with the reasons if all nodes of a role have exited."""
    nodes = [node for node in up_plan.present(state, []) if node[0] == role]
    if nodes and len(ended := _missing(state, nodes)) == len(nodes):
        raise _not_ready(state, "; ".join(map(str, ended.values())))


def _not_ready(state: Path, problem: str) -> DeadlineExceeded:
    return DeadlineExceeded(f"the cluster is not ready: {problem}; see {state}/*/log")


def _settled_status(state: Path, started: Collection[str], since_ms: int) -> Status:
    """Return the cluster status once it is healthy, or after a timeout (`SETTLE_S`).

    First waits for each `started` node to send a heartbeat or be marked down, because the cluster
    briefly counts the last heartbeat of a node's previous process as a sign of life. It also waits
    for the copies of the metadata mirror, unless the status says why there are none, and while the
    cluster is down although all these nodes run.
    """
    began = time.monotonic()
    while True:
        try:
            status = fetch(state / "admin", timeout_s=5)
        except CfsError:  # the cluster was available a moment ago, so the machine is just busy
            if time.monotonic() > began + READY_S:
                raise
            continue
        heard = {n.name for n in status.nodes if n.heartbeat and n.heartbeat.started_ms >= since_ms}
        serving = {n.name for n in status.nodes if n.state == NodeState.IN}
        alive = {name for name in started if processes.running(state / name)}
        awaited = any(name not in heard and name in alive | serving for name in started)
        awaited |= status.health == "down" and len(alive) == len(started)
        if not awaited and "mirror_missing" not in status.problem_kinds:
            awaited = up_disks.awaits_mirror(state, status)
        if status.health == "ok" and not awaited:
            return status
        if time.monotonic() >= began + (HEARTBEAT_WAIT_S if awaited else SETTLE_S):
            return status
        time.sleep(0.2)


def _ports(state: Path) -> set[int]:
    """Return the ports configured for the existing nodes, running or not."""
    return {configuration_of(file.parent).node.port for file in state.glob(f"*/{FILE_NAME}")}


def free_port(taken: Collection[int] = ()) -> int:
    """Reserve a free port outside the ephemeral range, so that a node can keep it."""
    first_local = int(LOCAL_PORTS.read_text().split()[0])
    ports = range(PORTS_FROM, first_local) or range(PORTS_FROM, 1 << 16)
    for port in random.sample(ports, min(100, len(ports))):
        if port not in taken and _reserve(port):
            return port
    raise processes.ProcessError(f"no free port on {HOST}; see 'ss -ltnp'")


def _reserve(port: int) -> bool:
    """Keep other callers off a free port until its node listens; return False if it is in use.

    A closed connection stays in TIME_WAIT for a minute. During that time the port can be bound only
    with SO_REUSEADDR, which servers set and this function's own bind does not.
    """
    try:
        with socket.socket() as listener:
            listener.bind((HOST, port))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.listen()
            with socket.create_connection((HOST, port), timeout=5):
                listener.accept()[0].close()  # TIME_WAIT stays with the end that closes first
    except OSError:
        return False
    return True
