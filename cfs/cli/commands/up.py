"""`cfs up`: a whole cluster on this machine, mounted, tried; again: what is not running, started.

STATE/meta1..  STATE/storage1..   node directories
STATE/admin    STATE/client       identities
"""

from __future__ import annotations

import importlib
import os
import random
import time
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cfs.cli import s3_beside
from cfs.cli.commands import cluster, mount, node
from cfs.cli.commands.status import fetch, show
from cfs.cli.commands.umount import is_gone
from cfs.cli.commands.upgrade import raise_level
from cfs.cli.location import STATE, MakeHere, remember
from cfs.cli.output.report import Json, report
from cfs.cli.output.screen import typed
from cfs.cli.trial import trial
from cfs.core.api.cluster import ClusterMap, Profile
from cfs.core.api.root import Status
from cfs.core.errors import CfsError, DeadlineExceeded, Refused
from cfs.fs.gateway.fuse.attachment import device_of
from cfs.fs.gateway.fuse.mount_table import resolved
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import processes
from cfs.fs.node.address import is_free
from cfs.fs.node.configuration import FILE_NAME
from cfs.fs.node.daemons import daemons, daemons_of
from cfs.fs.node.process import configuration_of
from cfs.fs.node.quantity import ConfigurationError, parse_profile, profile_for
from cfs.fs.root.bootstrap import PLACEMENT_COUNT, SHARD_COUNT

if TYPE_CHECKING:
    from cfs.cli.up_metrics import Addresses

HOST = "127.0.0.1"
PLANNED_FILE = "planned"
"""Lists the nodes that were asked for: a later run makes those that are missing, and no others."""
READY_S = 60.0
SETTLE_S = 5.0
"""Nodes that were there before are given so long to be heard by a new leader."""
HEARD_S = 20.0
"""One that was started again is given so long to be heard or to end, on a busy machine."""
LOG_FILE = "log/node.log"
OUTPUT_FILE = "log/output.log"
PORTS_FROM = 10_000
LOCAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
"""The ports that the kernel gives to connections going out."""
NewestLevel = Annotated[
    bool,
    typer.Option("--newest-level", help="Of a new cluster: faster fsync, and no older software."),
]


def up(
    context: typer.Context,
    state: MakeHere = STATE,
    mountpoint: Annotated[
        Path, typer.Option("--mount", help="Where to mount.", parser=Path)
    ] = Path("mnt"),
    metas: Annotated[
        int, typer.Option("--meta", help="Metadata nodes; the default is for a new cluster.")
    ] = 3,
    storages: Annotated[
        int, typer.Option("--storage", help="Storage nodes; the default is for a new cluster.")
    ] = 3,
    profile: Annotated[
        str, typer.Option(help="Erasure profile; usual: 2+1, with six storage nodes 4+2.")
    ] = "",
    shards: Annotated[
        int | None, typer.Option(help=f"Shards of the namespace, fixed; usual: {SHARD_COUNT}.")
    ] = None,
    groups: Annotated[
        int | None, typer.Option(help=f"Placement groups, fixed; usual: {PLACEMENT_COUNT}.")
    ] = None,
    name: Annotated[str, typer.Option(help="Name of the cluster.")] = "local",
    follow: Annotated[
        Path | None, typer.Option(help="File with an invitation of another site, to follow it.")
    ] = None,
    tried: Annotated[  # noqa: FBT002
        bool, typer.Option("--trial/--no-trial", help="Write and read a megabyte to see it work.")
    ] = True,
    metrics: Annotated[  # noqa: FBT002
        bool, typer.Option("--metrics", help="Answer /metrics everywhere; configure Prometheus.")
    ] = False,
    as_json: Json = False,  # noqa: FBT002
    newest_level: NewestLevel = False,  # noqa: FBT002
) -> None:
    """Start a cluster on this machine and mount it; continue one that is there."""
    begun = (state / "admin" / FILE_NAME).exists()
    wished = parse_profile(profile) if profile else profile_for(storages)
    _check_mount(state, mountpoint)
    if not begun:
        _check_counts(metas, storages, wished)
        _create(state, wished, shards, groups, name, follow)
    elif follow is not None:
        _check_followed(state, follow)
    remember(state)
    if (state / PLANNED_FILE).exists() or any(state.glob(f"storage*/{FILE_NAME}")):
        metas, storages = _typed(context, "metas", metas), _typed(context, "storages", storages)
    wanted = _plan(state, metas, storages)
    present = _present(state, wanted)
    addresses = _addresses(state) if metrics else Unwatched()
    since_ms, stopped = time.time_ns() // 1_000_000, list(_missing(state, present))
    failed = _start_all(state, present, addresses)
    for problem in failed.values():
        if not begun:
            raise problem
        typer.echo(f"! {problem}", err=True)
    new = [(role, name) for role, name in wanted if not (state / name / FILE_NAME).exists()]
    for role, node_name in new:
        _join(state, role, node_name)
    for problem in _start_all(state, new, addresses).values():
        raise problem
    if not (state / "client" / FILE_NAME).exists():
        _join(state, "client", "client")
    _until_ready(state, new)
    if newest_level and not begun:
        raise_level(state / "admin")
    _mount(state, mountpoint, addresses)
    found = _settled(state, stopped, since_ms)
    told = trial(mountpoint) if tried and not found.map.follows else ""
    ended = _missing(state, [n for n in present + new if n[1] not in failed]).values()
    doubts = [*unheeded(found.map, wished if profile else None, shards, groups), *map(str, ended)]
    _report(found, state, mountpoint.absolute(), told, doubts, addresses.write(), as_json=as_json)


def _mount(state: Path, mountpoint: Path, addresses: Addresses | Unwatched) -> None:
    """Mount, unless a live mount is there."""
    gone = is_gone(mountpoint)  # the new mount goes on top: nothing lands below meanwhile
    if not gone:
        mountpoint.mkdir(parents=True, exist_ok=True)
    if gone or device_of(resolved(mountpoint)) is None:
        listen = addresses.choose(["client"]).get("client", "")
        s3_beside.prepare(state, HOST, free_port(_ports(state)))
        mount.start(mountpoint, state / "client", mount.View(), metrics=listen)


def _report(
    found: Status, state: Path, mountpoint: Path, told: str, doubts: list[str], last: list[str], *,
    as_json: bool,
) -> None:  # fmt: skip
    """Show the cluster, where it is mounted, and how a trial went."""
    if not as_json:
        show(found)
    for line in doubts:
        typer.echo(f"! {line}", err=True)
    lines = [
        f"mounted at {mountpoint}", told, s3_beside.told(state).strip(),
        f"look:  cfs status --dir {typed(state / 'admin')} --watch",
        f"stop:  cfs down --state {typed(state)}", *last,
    ]  # fmt: skip
    report(
        "started", "\n".join(filter(None, lines)), as_json=as_json, mountpoint=mountpoint,
        state=state.absolute(), health=found.health, problems=found.problems, trial=told,
    )  # fmt: skip


def unheeded(
    known: ClusterMap, profile: Profile | None, shards: int | None, groups: int | None
) -> list[str]:
    """Say which wishes a cluster that exists already does not heed, and what does."""
    said = []
    if profile not in (None, known.profile):
        said.append(
            f"the profile stays {known.profile.data}+{known.profile.parity}; change it with "
            f"'cfs admin profile set {profile.data}+{profile.parity}'"
        )
    for wish, there, what in (
        (shards, known.shard_count, "shards"),
        (groups, len(known.placement), "placement groups"),
    ):
        if wish not in (None, there):
            said.append(f"the cluster keeps its {there} {what}: they are fixed when it is made")
    return said


def _check_counts(metas: int, storages: int, profile: Profile) -> None:
    """Refuse what could never get ready. Raises ConfigurationError."""
    if metas < 1 or storages < 1:
        raise ConfigurationError(
            "a cluster needs more nodes; choose a metadata node and a storage node at least"
        )
    if profile.total > storages:
        best = profile_for(storages)
        raise ConfigurationError(
            f"the profile {profile.data}+{profile.parity} needs {profile.total} storage nodes: "
            f"write --storage {profile.total}, or --profile {best.data}+{best.parity}"
        )


def _check_followed(state: Path, invitation: Path) -> None:
    """Refuse to have a cluster that is there follow another site than it does. Raises Refused."""
    from cfs.cli.joining import read_token  # noqa: PLC0415 - for this alone
    from cfs.net.token import decode_token  # noqa: PLC0415

    known = NodeDirectory(state / "meta1" / "site")
    wanted = decode_token(read_token("", invitation)).cluster_id
    if not known.exists() or known.membership().cluster_id != wanted:
        raise Refused(
            f"{state} holds a cluster that does not follow the one which {invitation} is of: a "
            "site that follows is made new, so choose another --state, or leave --follow away"
        )


def _check_mount(state: Path, mountpoint: Path) -> None:
    """Refuse a mount point that something else has, and a second one. Raises Refused."""
    client = Path(os.path.abspath(state / "client"))  # noqa: PTH100 - as the daemon is found
    if processes.running(client) is None:
        if device_of(resolved(mountpoint)) is not None and daemons(mountpoint):
            raise Refused(f"{mountpoint} is a mount of another cluster; choose another --mount")
        return
    mounted = [daemon.mountpoint for daemon in daemons_of(client)]
    if mounted and resolved(mountpoint) not in mounted:
        raise Refused(
            f"this cluster is mounted at {mounted[0]} already: leave --mount away or name that, "
            f"or first 'cfs umount {typed(mounted[0])}'"
        )


def _typed(context: typer.Context, parameter: str, count: int) -> int:
    """Return a count of nodes if the user gave it, and 0 for its default."""
    source = context.get_parameter_source(parameter)
    return 0 if source is None or source.name == "DEFAULT" else count


def _plan(state: Path, metas: int, storages: int) -> list[tuple[str, str]]:
    """Return role and name of the nodes to have, and note them. A count of 0 means as before."""
    file = state / PLANNED_FILE
    before = file.read_text().split() if file.exists() else []
    wanted: list[tuple[str, str]] = []
    for role, count in (("meta", metas), ("storage", storages)):
        names = [f"{role}{i + 1}" for i in range(count)]
        wanted += [(role, name) for name in names or before if name.startswith(role)]
    if (names := [name for _, name in wanted]) != before:
        file.write_text("".join(f"{name}\n" for name in names))
    return wanted


def _present(state: Path, wanted: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """List the nodes that exist already: those asked for, and others made before."""
    found = {p.parent.name for p in state.glob(f"*/{FILE_NAME}")}
    names = [n for n in wanted if n[1] in found]
    for name in sorted(found):
        role = name.rstrip("0123456789")
        if role in ("meta", "storage") and (role, name) not in names:
            names.append((role, name))
    return names


def _create(
    state: Path, profile: Profile, shards: int | None, groups: int | None, name: str,
    follow: Path | None,
) -> None:  # fmt: skip
    cluster.make(
        directory=state / "meta1", host=HOST, port=free_port(), admin=state / "admin",
        name=name, node="meta1", domain="", profile=f"{profile.data}+{profile.parity}",
        shards=SHARD_COUNT if shards is None else shards,
        groups=PLACEMENT_COUNT if groups is None else groups, log_file=LOG_FILE,
        followed=None if follow is None else cluster.followed(state / "meta1", name, follow),
    )  # fmt: skip


def _join(state: Path, role: str, name: str) -> None:
    token = node.make_token(state / "admin", role)
    node.enrol_here(
        directory=state / name, token=token, name=name, role=role,
        host="" if role == "client" else HOST,
        port=0 if role == "client" else free_port(_ports(state)),
        domain=name, disks=(), log_file=LOG_FILE,
    )  # fmt: skip


class Unwatched:
    """In the place of `Addresses` when nobody asks for metrics."""

    def choose(self, names: Iterable[str]) -> dict[str, str]:
        """See `Addresses.choose`."""
        del names
        return {}

    def write(self) -> list[str]:
        """See `Addresses.write`."""
        return []


def _addresses(state: Path) -> Addresses:
    """Give where processes answer `/metrics`; only who asks for that imports it."""
    module = importlib.import_module("cfs.cli.up_metrics")
    made: Addresses = module.Addresses(state, free_port)
    return made


def _start_all(
    state: Path, nodes: list[tuple[str, str]], addresses: Addresses | Unwatched
) -> dict[str, processes.ProcessError]:
    """Start those that do not run, all at once: most of a start is Python reading its modules.

    Give what kept some from it, by name: a cluster that was there can do without them.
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
    """Give those that do not run, by name, with the last thing they said."""
    outputs = {n: state / n / OUTPUT_FILE for _, n in nodes if processes.running(state / n) is None}
    return {
        name: processes.ProcessError(
            f"{name} does not run; {output} ends with: {processes.last_line(output)}"
        )
        for name, output in outputs.items()
    }


def _until_ready(state: Path, new: list[tuple[str, str]]) -> None:
    """Wait until the cluster serves, and all of it when there are `new` nodes.

    Raises ProcessError when one of those ended.
    """
    deadline = time.monotonic() + READY_S
    problem = "no answer"
    while time.monotonic() < deadline:
        for ended in _missing(state, new).values():
            raise ended
        try:
            found = fetch(state / "admin", timeout_s=5)
        except CfsError as error:
            problem = str(error)
            continue
        if found.health == "ok" or (not new and found.health != "down"):
            return
        problem = "; ".join(found.problems)
        time.sleep(0.2)
    raise DeadlineExceeded(f"the cluster is not ready: {problem}; see {state}/*/log")


def _settled(state: Path, started: Collection[str], since_ms: int) -> Status:
    """Give the status when all is well, or what it is after `SETTLE_S`.

    But not before each of those `started` has ended or been heard: for a while the cluster takes
    the last heartbeat of a node's earlier process for a sign of life.
    """
    began = time.monotonic()
    while True:
        try:
            found = fetch(state / "admin", timeout_s=5)
        except CfsError:  # the machine has much to do: what serves was seen to
            if time.monotonic() > began + READY_S:
                raise
            continue
        heard = {n.name for n in found.nodes if n.heartbeat and n.heartbeat.started_ms >= since_ms}
        awaited = any(name not in heard and processes.running(state / name) for name in started)
        if found.health == "ok" and not awaited:
            return found
        if time.monotonic() >= began + (HEARD_S if awaited else SETTLE_S):
            return found
        time.sleep(0.2)


def _ports(state: Path) -> set[int]:
    """Give the ports of the nodes that are there; those that do not run yet hold none."""
    return {configuration_of(file.parent).node.port for file in state.glob(f"*/{FILE_NAME}")}


def free_port(taken: Collection[int] = ()) -> int:
    """Find a port for a node to keep: none that a connection going out may have when it starts."""
    first_local = int(LOCAL_PORTS.read_text().split()[0])
    ports = range(PORTS_FROM, first_local) or range(PORTS_FROM, 1 << 16)
    for port in random.sample(ports, min(100, len(ports))):
        if port not in taken and is_free((HOST, port)):
            return port
    raise processes.ProcessError(f"no free port on {HOST}; see 'ss -ltnp'")
