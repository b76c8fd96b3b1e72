"""Which cluster a command is about: it finds the directory of an identity where that is obvious.

In this order, and the first place that says anything decides:

1. the option `--dir` (or `--state`, the same);
2. the variable `CFS_DIR`;
3. the mount that the given path lies on, or the one where the command is typed: its client tells
   the cluster, whose administrator is looked for beside the client, then in the machine's places;
4. what `cfs up` made here: `.state`, or what it remembered for this directory and those above;
5. the machine's places: `/etc/cfs`, `/var/lib/cfs`.

Each place is an identity's own directory, or one that holds such: `/var/lib/cfs` with `admin` and
`meta` in it. With `--verbose` before the command, `cfs` says which was taken and why. When there is
none, the error names all places that were looked at. Directories that the caller cannot read are
skipped. So are the clusters whose ids are in `CFS_EXCLUDE_CLUSTERS`: only 1. and 2. reach those.

A command has all of it by the type of its parameter: `directory: Administrator`, `Anybody`,
`Client`; `= ADMIN` where Python callers may leave it out. `MadeHere` is a
state of `cfs up`. `Beside` is for commands that know the
cluster by their path.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import Annotated, Any

import typer

from cfs.cli.output.screen import typed
from cfs.core.api.cluster import Role
from cfs.core.errors import CfsError
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.node.configuration import FILE_NAME, ConfigurationError
from cfs.fs.node.daemons import daemons

VARIABLE = "CFS_DIR"
EXCLUDE_VARIABLE = "CFS_EXCLUDE_CLUSTERS"
STATE = Path(".state")
ADMIN = STATE / "admin"
"""What is used where Python code calls a command without a directory."""
MACHINE = (Path("/etc/cfs"), Path("/var/lib/cfs"))
MOUNTS = Path("/proc/self/mountinfo")
KINDS = ("cfs", "fuse.cfs")
FOUND = "found by itself, see cfs(1)"
_NAMING = ("path", "tree")
"""Parameters of commands that may be paths on a mount of the cluster that is meant."""

_INSTEAD = ("on", "nodes")
"""Parameters of commands that, given, need no cluster's directory."""

ADMINISTRATORS = (Role.ADMIN,)
EVERYBODY = (Role.ADMIN, Role.CLIENT, Role.READER, Role.META, Role.STORAGE, Role.GATEWAY)
CLIENTS = (Role.CLIENT, Role.READER)


@dataclass(frozen=True, slots=True)
class Identity:
    """A directory and who lives in it."""

    directory: Path
    member: Membership


@dataclass(frozen=True, slots=True)
class Mount:
    """A mount of CFS, as this process sees it."""

    point: Path
    device: str
    inside: Path
    """The path in CFS that it shows."""


def find(roles: tuple[str, ...], given: tuple[Path, ...] = ()) -> tuple[Path, str]:
    """Give the directory of an identity with the first of `roles`, and why that one.

    `given`: paths that the command is about. Raises ConfigurationError.
    """
    looked: list[str] = []
    member = False
    for cluster, places, why in _places(given):
        for place in places:
            found = [i for i in identities(place) if cluster in (b"", i.member.cluster_id)]
            if why != VARIABLE and (allowed := [i for i in found if not _excluded(i)]) != found:
                looked.append(f"{place} (except the clusters in {EXCLUDE_VARIABLE})")
                found = allowed
            chosen = _chosen(found, roles, place)
            if chosen is not None:
                return chosen, why
            looked.append(f"{place} ({why})")
            member = member or bool(found)
        if cluster or why == VARIABLE:  # it was said which cluster: no other will do
            break
    who = "administrator" if Role.ADMIN in roles else "client"
    may = "" if os.geteuid() == 0 else " that you may read (sudo?)"
    cure = "make a cluster with 'cfs up'"
    if member:
        cure = (
            f"join as one: 'cfs node token --role {roles[0]}' on an administrator's machine, "
            "'cfs node join' here"
        )
    raise ConfigurationError(
        f"no {who}'s directory{may} is in {', '.join(dict.fromkeys(looked))}; "
        f"name it with --dir or {VARIABLE}, or {cure}"
    )


def identities(place: Path) -> list[Identity]:
    """List the identities in a directory: its own, those in it, and the administrators in these."""
    found = []
    for directory in (place, *_below(place, "*"), *_below(place, "*/admin")):
        with contextlib.suppress(CfsError, OSError):
            found.append(Identity(directory, NodeDirectory(directory).membership()))
    return found


def client_in(place: Path) -> Path:
    """Return the client's directory that `place` is or contains, as `--dir` does for a mount."""
    inside = [] if (place / FILE_NAME).exists() else identities(place)
    return _chosen(inside, CLIENTS, place) or place


def _refuse_excluded(default: Path) -> None:
    """Raise ConfigurationError if a directory that was not named holds an excluded cluster."""
    if os.environ.get(EXCLUDE_VARIABLE) and any(map(_excluded, identities(default))):
        raise ConfigurationError(
            f"the cluster in {default} is listed in {EXCLUDE_VARIABLE}: name it with --dir"
        )


def _excluded(identity: Identity) -> bool:
    listed = os.environ.get(EXCLUDE_VARIABLE, "").lower().replace(",", " ").split()
    return identity.member.cluster_id.hex() in listed


def mount_of(path: Path) -> Mount | None:
    """Find the mount of CFS that an absolute path lies on, without asking the mount anything."""
    above: Mount | None = None
    depth = 0
    for mount, is_ours in _mounts():
        parts = len(mount.point.parts)
        if parts >= depth and (path == mount.point or mount.point in path.parents):
            above, depth = mount if is_ours else None, parts
    return above


def _mounts() -> Iterator[tuple[Mount, bool]]:
    """Yield every mount of this machine, and whether it is of CFS; later ones cover earlier."""
    for line in os.fsdecode(MOUNTS.read_bytes()).rstrip("\n").split("\n"):
        fields, _, rest = line.partition(" - ")
        device, root, point = (unescaped(field) for field in fields.split(" ")[2:5])
        kind, source = rest.split(" ")[:2]
        subdirectory = unescaped(source).partition("/")[2]  # of `cfs mount --subdir`
        inside = Path("/", subdirectory, root.strip("/"))
        yield Mount(Path(point), device, inside), kind in KINDS


def unescaped(field: str) -> str:
    """Read a field of mountinfo, where blanks and backslashes are octal: proc(5)."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def remember(state: Path) -> None:
    """Keep for this user that `cfs up` made `state` when it was typed in the present directory."""
    with contextlib.suppress(OSError, RuntimeError):  # a convenience: no home, no memory
        memory = _memory()
        memory.mkdir(parents=True, exist_ok=True)
        for link in memory.iterdir():
            if not link.exists():
                link.unlink(missing_ok=True)
        new = memory / f".{os.getpid()}"
        new.symlink_to(state.absolute())
        new.replace(memory / _key(Path.cwd()))


def remembered() -> Iterator[Path]:
    """Yield what `cfs up` made here, in the present directory and those above, nearest first."""
    with contextlib.suppress(OSError, RuntimeError):
        memory, here = _memory(), Path.cwd()
        for above in (here, *here.parents):
            with contextlib.suppress(OSError):
                yield (memory / _key(above)).readlink()


def _places(given: tuple[Path, ...]) -> Iterator[tuple[bytes, tuple[Path, ...], str]]:
    """Yield places to look at, and why; with a cluster's id where only that will do."""
    named = os.environ.get(VARIABLE)
    if named:
        yield b"", (Path(named),), VARIABLE
    with contextlib.suppress(OSError):
        here = (*(Path(os.path.realpath(path)) for path in given), Path.cwd())
        mount = next(filter(None, map(mount_of, here)), None)
        if mount is not None:
            yield from _beside(mount)
    yield b"", (STATE, *remembered()), "made by 'cfs up' here"
    yield b"", MACHINE, "of this machine"


def _beside(mount: Mount) -> Iterator[tuple[bytes, tuple[Path, ...], str]]:
    """Yield the cluster of a mount and where its identities may be, if its client can be read."""
    points = {other.point for other, _ in _mounts() if other.device == mount.device}
    for daemon in (daemon for point in points for daemon in daemons(point)):
        with contextlib.suppress(CfsError, OSError):
            member = NodeDirectory(daemon.directory).membership()
            places = (daemon.directory.parent, daemon.directory, *MACHINE)
            yield member.cluster_id, places, f"cluster of the mount {mount.point}"
            return


def _chosen(found: list[Identity], roles: tuple[str, ...], place: Path) -> Path | None:
    """Choose by role; an identity's own directory before what lies in it."""
    for role in roles:
        of_role = [i.directory for i in found if i.member.role == role]
        if place in of_role:
            return place
        if len(of_role) > 1 and roles != EVERYBODY:
            names = ", ".join(map(typed, of_role))
            raise ConfigurationError(f"{place} holds several: {names}; say which with --dir")
        if of_role:
            return of_role[0]
    return None


def _below(place: Path, pattern: str) -> list[Path]:
    try:
        return sorted(p.parent for p in place.glob(f"{pattern}/{FILE_NAME}"))
    except OSError:
        return []


def _memory() -> Path:
    base = os.environ.get("XDG_STATE_HOME")
    return (Path(base) if base else Path.home() / ".local/state") / "cfs/up"


def _key(directory: Path) -> str:
    return blake2b(os.fsencode(directory), digest_size=16).hexdigest()


def _finder(roles: tuple[str, ...]) -> Callable[[typer.Context, typer.CallbackParam, Path], Path]:
    """Make what turns the option's value into a directory, given or not."""

    def directory_of(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
        if context.resilient_parsing:  # completion
            return value
        source = context.get_parameter_source(str(option.name))
        if source is not None and source.name == "COMMANDLINE":
            if os.path.exists(value) and not os.access(value, os.R_OK):  # noqa: PTH110 - no EACCES
                raise typer.BadParameter(f"{value} is not readable: use sudo, or name another")
            inside = [] if (value / FILE_NAME).exists() else identities(value)
            return _chosen(inside, roles, value) or value
        if context.params.get("foreground"):
            raise ConfigurationError(
                "name the client's directory with --dir: others find this process by it"
            )
        if any(context.params.get(name) for name in _INSTEAD):
            return Path(os.devnull) if any(map(_excluded, identities(value))) else value
        given = [context.params.get(name) for name in _NAMING]
        found, why = find(roles, tuple(Path(path) for path in given if path))
        if context.find_root().params.get("verbose"):
            typer.echo(f"{typed(found)}: {why}", err=True)
        return found

    return directory_of


def _state_of(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
    """Give what `cfs up` made here where nothing is typed."""
    source = context.get_parameter_source(str(option.name))
    if source is None or source.name == "COMMANDLINE":
        return value
    found = next(filter(os.path.exists, (value, *remembered())), value)
    _refuse_excluded(found)
    return found


def _state_for_up(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
    source = context.get_parameter_source(str(option.name))
    if source is not None and source.name != "COMMANDLINE":
        _refuse_excluded(value)
    return value


def _option(who: str, roles: tuple[str, ...], **more: Any) -> Any:
    # With `readable`, typer would refuse an unreadable default before the callback can replace it.
    return typer.Option(
        "--dir",
        "--state",
        help=who,
        callback=_finder(roles),
        show_default=FOUND,
        readable=False,
        **more,
    )


Administrator = Annotated[Path, _option("The administrator's directory.", ADMINISTRATORS)]
"""With `= ADMIN`, for Python code that leaves it out."""
OneAdministrator = Annotated[
    Path,
    _option("The administrator's directory.", ADMINISTRATORS, default_factory=lambda: ADMIN),
]
"""The same for a parameter without a default."""
Anybody = Annotated[Path, _option("Directory of any identity of the cluster.", EVERYBODY)]
Client = Annotated[
    Path, _option("Directory of the client.", CLIENTS, default_factory=lambda: STATE / "client")
]
MadeHere = Annotated[
    Path, typer.Option("--state", "--dir", help="What `cfs up` was given.", callback=_state_of)
]
"""Of a whole cluster on this machine; with `= STATE`."""
MakeHere = Annotated[
    Path, typer.Option("--state", "--dir", help="Where everything is kept.", callback=_state_for_up)
]
"""The state of `cfs up` itself; with `= STATE`."""
Beside = Annotated[
    Path | None,
    typer.Option("--dir", "--state", hidden=True, help="Not needed: the path says which cluster."),
]
"""For commands that know the cluster by their path."""
