r"""The kernel's table of mounts, and paths as the kernel has them.

    /proc/self/mountinfo   number, parent's number, major:minor, root, mount point, options…,
                           `-`, type, source, options; by spaces, one mount a line (proc(5))

A space, tab, newline or backslash in a path is written as `\` and three octal digits; every other
byte stands as it is, so the table is bytes, and a path in it need not be text.

Nothing here asks a mount anything: one whose daemon is silent would keep the caller for ever.
"""

from __future__ import annotations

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
"""As many links as the kernel follows in a path."""


class Mount(msgspec.Struct, frozen=True, kw_only=True):
    """A line of the table."""

    number: int
    parent: int
    device: str
    """`major:minor`."""
    root: str
    """What is shown there of what the device has: `/`, or less by a bind mount."""
    point: str
    kind: str
    source: str


def mounts() -> list[Mount]:
    """List all mounts that this process sees."""
    return list(_parsed(TABLE.read_bytes()))


def _parsed(table: bytes) -> Iterator[Mount]:
    for line in table.split(b"\n"):
        place, _, more = line.partition(b" - ")
        fields, told = place.split(b" "), more.split(b" ")
        if len(fields) > 4 and len(told) > 1:
            yield Mount(
                number=int(fields[0]), parent=int(fields[1]), device=fields[2].decode(),
                root=_path(fields[3]), point=_path(fields[4]),
                kind=_path(told[0]), source=_path(told[1]),
            )  # fmt: skip


def _path(field: bytes) -> str:
    return os.fsdecode(_ESCAPED.sub(lambda found: bytes([int(found[1], 8)]), field))


def stack(path: str | Path) -> list[Mount]:
    """List what is mounted at a path, each on top of the one before."""
    wanted = resolved(path)
    here = {m.number: m for m in mounts() if m.point == wanted}
    above = {m.parent: m for m in here.values()}
    at = next((m for m in here.values() if m.parent not in here), None)
    found = []
    while at is not None:
        found.append(at)
        at = above.get(at.number)
    return found


def mount_at(path: str | Path) -> Mount | None:
    """Give the mount that a path leads to, if the path is a mount point."""
    found = stack(path)
    return found[-1] if found else None


def below(path: str | Path) -> list[Mount]:
    """List the mounts on directories and files of the one at a path, the innermost first."""
    top = mount_at(path)
    inner, numbers = [], {top.number} if top else set()
    known = mounts()
    while found := [m for m in known if m.parent in numbers]:
        inner += found
        numbers = {m.number for m in found}
    return inner[::-1]


def resolved(path: str | Path, *, base: str = "", follow: bool = True) -> str:
    """Give a path as the table has it: absolute, without links, `.`, `..` and double slashes.

    `base`: where a relative path begins, else the present directory. Without `follow` a link at
    the end stays. What does not exist stays as it is written. Raises Refused.
    """
    points = {m.point for m in mounts()}
    try:
        start = "" if os.path.isabs(path) else base or os.getcwd()  # noqa: PTH109, PTH117 bytes stay
    except FileNotFoundError as error:
        raise Refused(f"{path}: the present directory was removed; go to another") from error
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
        there = f"{at.rstrip('/')}/{name}"
        target = None if there in points or (last and not left) else _target(there)
        if target is None:
            at = there
            continue
        links += 1
        if links > LINKS_MAX:
            raise Refused(f"{path}: too many links lead to each other; name the directory itself")
        at = "/" if target.startswith("/") else at
        left += target.split("/")[::-1]
    return at


def _target(link: str) -> str | None:
    try:
        return os.readlink(link)  # noqa: PTH115 a string
    except OSError:
        return None
