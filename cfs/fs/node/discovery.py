"""Finds the credentials directory, and so the cluster, that a command or program should use.

The first of these sources that applies is used:

1. the option `--dir` (or its alias `--state`);
2. the variable `CFS_DIR`;
3. the mount that contains the given path or the working directory. Its client identifies the
   cluster, whose administrator is searched for next to the client, then in the system directories;
4. the state of `cfs up`: `.state`, or the one recorded for this directory or an ancestor;
5. the system directories `/etc/cfs` and `/var/lib/cfs`.

Each location is an identity directory, or contains some, as `/var/lib/cfs` contains `admin` and
`meta`. `--verbose` prints the choice and the reason. If nothing is found, the error lists every
location searched. Unreadable directories are skipped, and the mounts of CFS inside a location,
which may hang. So are the clusters whose ids are in `CFS_EXCLUDE_CLUSTERS`, which only 1. and 2.
can select.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

from cfs.core.api.cluster import Role
from cfs.core.errors import CfsError
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.node.configuration import FILE_NAME, ConfigurationError
from cfs.fs.node.daemons import daemons

VARIABLE = "CFS_DIR"
EXCLUDE_VARIABLE = "CFS_EXCLUDE_CLUSTERS"
STATE = Path(".state")
MACHINE = (Path("/etc/cfs"), Path("/var/lib/cfs"))
MOUNTS = Path("/proc/self/mountinfo")
KINDS = ("cfs", "fuse.cfs")
ADMINISTRATORS = (Role.ADMIN,)
ALL_ROLES = (Role.ADMIN, Role.CLIENT, Role.READER, Role.META, Role.STORAGE, Role.GATEWAY)
CLIENTS = (Role.CLIENT, Role.READER)


@dataclass(frozen=True, slots=True)
class Identity:
    """A directory of credentials and the cluster member that it belongs to."""

    directory: Path
    member: Membership


@dataclass(frozen=True, slots=True)
class Mount:
    """A mount of CFS, as this process sees it."""

    point: Path
    device: str
    inside: Path
    """The directory of the distributed file system that appears at the mount point."""


def find(roles: tuple[str, ...], given: tuple[Path, ...] = ()) -> tuple[Path, str]:
    """Find cluster credentials for one of the roles; return their directory and a reason.

    The first available role is used.

    `given` holds the command's path arguments. Raises ConfigurationError.
    """
    searched: list[str] = []
    member = False
    for cluster, places, reason in _search_steps(given):
        for place in places:
            candidates = [i for i in identities(place) if cluster in (b"", i.member.cluster_id)]
            if (
                reason != VARIABLE
                and (allowed := [i for i in candidates if not is_excluded(i)]) != candidates
            ):
                searched.append(f"{place} (except the clusters in {EXCLUDE_VARIABLE})")
                candidates = allowed
            chosen = select(candidates, roles, place)
            if chosen is not None:
                return chosen, reason
            searched.append(f"{place} ({reason})")
            member = member or bool(candidates)
        if cluster or reason == VARIABLE:  # a specific cluster was selected, so do not fall back
            break
    kind = "administrator" if roles[0] == Role.ADMIN else "client"
    hint = "" if os.geteuid() == 0 else " that you may read (sudo?)"
    advice = "create a cluster with 'cfs up' (a trial) or 'cfs setup' (an installation)"
    if member:
        advice = (
            f"join as one: 'cfs node token --role {roles[0]}' on an administrator's machine, "
            "'cfs node join' here"
        )
    if roles[0] == Role.ADMIN:
        advice += "; if it is lost, run 'cfs node recover-admin' on a metadata node's machine"
    raise ConfigurationError(
        f"no {kind}'s directory{hint} is in {', '.join(dict.fromkeys(searched))}; "
        f"specify it with --dir or {VARIABLE}, or {advice}"
    )


def identities(place: Path) -> list[Identity]:
    """List the credentials in a directory, its subdirectories and their `admin` directories."""
    candidates = []
    for directory in (place, *_below(place)):
        with contextlib.suppress(CfsError, OSError):
            candidates.append(Identity(directory, NodeDirectory(directory).membership()))
    return candidates


def client_in(place: Path) -> Path:
    """Return the directory with a client's credentials at or inside the given path.

    This is what `--dir` does for a mount.
    """
    inside = [] if (place / FILE_NAME).exists() else identities(place)
    return select(inside, CLIENTS, place) or place


def refuse_excluded(default: Path) -> None:
    """Refuse to default to a cluster that an environment variable excludes from discovery.

    Raises ConfigurationError.
    """
    if os.environ.get(EXCLUDE_VARIABLE) and any(map(is_excluded, identities(default))):
        raise ConfigurationError(
            f"the cluster in {default} is listed in {EXCLUDE_VARIABLE}: name it with --dir"
        )


def is_excluded(identity: Identity) -> bool:
    listed = os.environ.get(EXCLUDE_VARIABLE, "").lower().replace(",", " ").split()
    return identity.member.cluster_id.hex() in listed


def mount_of(path: Path) -> Mount | None:
    """Find the CFS mount that contains an absolute path, without accessing the mount."""
    above: Mount | None = None
    depth = 0
    for mount, is_ours in _mounts():
        parts = len(mount.point.parts)
        if parts >= depth and (path == mount.point or mount.point in path.parents):
            above, depth = mount if is_ours else None, parts
    return above


def _mounts() -> Iterator[tuple[Mount, bool]]:
    """Yield each mount and whether it is a CFS mount; later mounts cover earlier ones."""
    for line in os.fsdecode(MOUNTS.read_bytes()).rstrip("\n").split("\n"):
        fields, _, rest = line.partition(" - ")
        device, root, point = (unescaped(field) for field in fields.split(" ")[2:5])
        kind, source = rest.split(" ")[:2]
        subdirectory = unescaped(source).partition("/")[2]  # of `cfs mount --subdir`
        inside = Path("/", subdirectory, root.strip("/"))
        yield Mount(Path(point), device, inside), kind in KINDS


def unescaped(field: str) -> str:
    """Decode the octal escapes in a mountinfo field; see proc(5)."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def remember(state: Path) -> None:
    """Record, per user, the state directory that `cfs up` used in this working directory."""
    # optional: the user may have no home directory
    with contextlib.suppress(OSError, RuntimeError):
        memory = _records_directory()
        memory.mkdir(parents=True, exist_ok=True)
        for link in memory.iterdir():
            if not link.exists():
                link.unlink(missing_ok=True)
        new = memory / f".{os.getpid()}"
        new.symlink_to(state.absolute())
        new.replace(memory / _key(Path.cwd()))


def remembered() -> Iterator[Path]:
    """Yield the `cfs up` state directories recorded for the working directory and its ancestors."""
    with contextlib.suppress(OSError, RuntimeError):
        memory, here = _records_directory(), Path.cwd()
        for above in (here, *here.parents):
            with contextlib.suppress(OSError):
                yield (memory / _key(above)).readlink()


def _search_steps(given: tuple[Path, ...]) -> Iterator[tuple[bytes, tuple[Path, ...], str]]:
    """Yield the places to search for cluster credentials, in order of precedence.

    Each is (required cluster id or "", directories, reason).
    """
    named = os.environ.get(VARIABLE)
    if named:
        yield b"", (Path(named),), VARIABLE
    with contextlib.suppress(OSError):
        here = (*(Path(os.path.realpath(path)) for path in given), Path.cwd())
        mount = next(filter(None, map(mount_of, here)), None)
        if mount is not None:
            yield from _search_near_mount(mount)
    yield b"", (STATE, *remembered()), "created by 'cfs up' here"
    yield b"", MACHINE, "system directory"


def _search_near_mount(mount: Mount) -> Iterator[tuple[bytes, tuple[Path, ...], str]]:
    """Yield the places to search for credentials of the cluster behind a mount point.

    The mount's client directory must be readable.
    """
    points = {other.point for other, _ in _mounts() if other.device == mount.device}
    for daemon in (daemon for point in points for daemon in daemons(point)):
        with contextlib.suppress(CfsError, OSError):
            member = NodeDirectory(daemon.directory).membership()
            places = (daemon.directory.parent, daemon.directory, *MACHINE)
            yield member.cluster_id, places, f"cluster of the mount {mount.point}"
            return


def select(candidates: list[Identity], roles: tuple[str, ...], place: Path) -> Path | None:
    """Choose the credentials directory for the first of the given roles that has one.

    Credentials in `place` are preferred to those in its children.
    """
    for role in roles:
        of_role = [i.directory for i in candidates if i.member.role == role]
        if place in of_role:
            return place
        if len(of_role) > 1 and roles != ALL_ROLES:
            names = ", ".join(map(shlex.quote, map(str, of_role)))
            raise ConfigurationError(
                f"{place} holds several identities: {names}; choose with --dir"
            )
        if of_role:
            return of_role[0]
    return None


def _below(place: Path) -> list[Path]:
    """List the configured subdirectories and their `admin` directories, entering no CFS mount."""
    real, points, children = place, set[Path](), list[Path]()
    with contextlib.suppress(OSError):
        real, children = Path(os.path.realpath(place)), sorted(place.iterdir())
        points = {mount.point for mount, is_ours in _mounts() if is_ours} - {real, *real.parents}

    def is_safe(path: Path) -> bool:
        at = real / path.relative_to(place)
        if at not in points:
            with contextlib.suppress(OSError):
                at = Path(os.path.normpath(at.parent / at.readlink()))
        return points.isdisjoint((at, *at.parents))

    children = list(filter(is_safe, children))
    admins = filter(is_safe, (child / "admin" for child in children))
    return [path for path in (*children, *admins) if os.access(path / FILE_NAME, os.F_OK)]


def _records_directory() -> Path:
    base = os.environ.get("XDG_STATE_HOME")
    return (Path(base) if base else Path.home() / ".local/state") / "cfs/up"


def _key(directory: Path) -> str:
    return blake2b(os.fsencode(directory), digest_size=16).hexdigest()
