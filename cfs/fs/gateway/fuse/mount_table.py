r"""Parses the kernel's mount table and resolves paths to the form that it uses.

    /proc/self/mountinfo   number, parent's number, major:minor, root, mount point, options…,
                           `-`, type, source, options; by spaces, one mount a line (proc(5))

A space, tab, newline or backslash in a path is written as `\` and three octal digits; every other
byte is unescaped, so the table is bytes, and a path in it need not be text.

These functions never access a mount point, because an unresponsive daemon would block them.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

import msgspec

from cfs.core.errors import Refused

TABLE = Path("/proc/self/mountinfo")
KIND = "fuse.cfs"
_ESCAPED = re.compile(rb"\\([0-7]{3})")
LINKS_MAX = 40
"""Maximum number of symbolic links followed in a path, as in Linux."""


class Mount(msgspec.Struct, frozen=True, kw_only=True):
    """One line of /proc/self/mountinfo."""

    number: int
    parent: int
    device: str
    """The mount's device number, as `major:minor`."""
    root: str
    """The mounted directory within the file system: `/`, except for bind mounts."""
    point: str
    kind: str
    source: str
    flags: tuple[str, ...] = ()
    """The options that the kernel enforces for this mount, such as `nosuid`."""


def mounts() -> list[Mount]:
    """List all mounts that this process sees."""
    return list(_parsed(TABLE.read_bytes()))


def covered_paths(thread: int, device: str) -> dict[str, bytes]:
    """Return the paths in a file system on which a thread sees other mounts, by mount point.

    The result is empty if the thread is not in /proc.
    """
    try:
        table = {m.number: m for m in _parsed(Path(f"/proc/{thread}/mountinfo").read_bytes())}
    except OSError:
        return {}
    return {
        mount.point: os.fsencode(f"{under.root}/{mount.point.removeprefix(under.point)}")
        for mount in table.values()
        if (under := table.get(mount.parent))
        and under.device == device
        and under.point != mount.point
    }


def bind_mounts(device: str) -> dict[Mount, bytes]:
    """Find the mounts of parts of a file system in all visible namespaces, with a path to each."""
    return {mount: path for mount, path in all_mounts(device).items() if mount.root != "/"}


def all_mounts(device: str) -> dict[Mount, bytes]:
    """Find the mounts of a file system in all visible namespaces, with a path to each."""
    found, views = {}, set()
    # This process is first, because kernel threads are in its namespace but see no mounts.
    for pid in (b"self", *filter(bytes.isdigit, os.listdir(b"/proc"))):  # noqa: PTH208 bytes
        with contextlib.suppress(OSError):  # it has exited, or is another user's
            view = tuple(map(os.readlink, (b"/proc/%s/ns/mnt" % pid, b"/proc/%s/root" % pid)))
            if view in views:
                continue
            lines = Path(f"/proc/{pid.decode()}/mountinfo").read_bytes().split(b"\n")
            if lines[0]:
                views.add(view)
            wanted = b" %s " % device.encode()
            for mount in _parsed(b"\n".join(line for line in lines if wanted in line)):
                if mount.device == device:
                    found[mount] = b"/proc/%s/root%s" % (pid, os.fsencode(mount.point))
    return found


def _parsed(table: bytes) -> Iterator[Mount]:
    for line in table.split(b"\n"):
        head, _, tail = line.partition(b" - ")
        fields, type_fields = head.split(b" "), tail.split(b" ")
        if len(fields) > 5 and len(type_fields) > 1:
            yield Mount(
                number=int(fields[0]),
                parent=int(fields[1]),
                device=fields[2].decode(),
                root=_path(fields[3]),
                point=_path(fields[4]),
                kind=_path(type_fields[0]),
                source=_path(type_fields[1]),
                flags=tuple(fields[5].decode().split(",")),
            )


def _path(field: bytes) -> str:
    return os.fsdecode(_ESCAPED.sub(lambda match: bytes([int(match[1], 8)]), field))


def stack(path: str | Path) -> list[Mount]:
    """List the mounts stacked at a path, from bottom to top."""
    wanted = resolved(path)
    here = {m.number: m for m in mounts() if m.point == wanted}
    above = {m.parent: m for m in here.values()}
    at = next((m for m in here.values() if m.parent not in here), None)
    stacked = []
    while at is not None:
        stacked.append(at)
        at = above.get(at.number)
    return stacked


def mount_at(path: str | Path) -> Mount | None:
    """Return the topmost mount at a path, or None if the path is not a mount point."""
    stacked = stack(path)
    return stacked[-1] if stacked else None


def below(path: str | Path) -> list[Mount]:
    """List the submounts of the mount at a path, innermost first."""
    top = mount_at(path)
    inner, numbers = [], {top.number} if top else set()
    table = mounts()
    while children := [m for m in table if m.parent in numbers]:
        inner += children
        numbers = {m.number for m in children}
    return inner[::-1]


def resolved(path: str | Path, *, base: str = "", follow: bool = True) -> str:
    """Return a path in the mount table's form: absolute, normalised, without symlinks.

    A relative path starts at `base`, by default the current directory. Without `follow`, a final
    symlink is kept. Missing components are kept as written. Raises Refused.
    """
    points = {m.point for m in mounts()}
    try:
        start = "" if os.path.isabs(path) else base or os.getcwd()  # noqa: PTH109, PTH117 bytes stay
    except FileNotFoundError as error:
        raise Refused(
            f"{path}: the current directory was removed; change to another directory"
        ) from error
    left = [*start.split("/"), *os.fspath(path).split("/")][::-1]
    last = not follow and left[0] not in ("", ".", "..")
    at, links = "/", 0
    while left:
        name = left.pop()
        if name in ("", "."):
            continue
        if name == "..":
            at = os.path.dirname(at)  # noqa: PTH120 strings all along
            continue
        candidate = f"{at.rstrip('/')}/{name}"
        target = None if candidate in points or (last and not left) else _target(candidate)
        if target is None:
            at = candidate
            continue
        links += 1
        if links > LINKS_MAX:
            raise Refused(
                f"{path}: too many levels of symbolic links; specify the directory itself"
            )
        at = "/" if target.startswith("/") else at
        left += target.split("/")[::-1]
    return at


def _target(link: str) -> str | None:
    try:
        return os.readlink(link)  # noqa: PTH115 a string
    except OSError:
        return None
