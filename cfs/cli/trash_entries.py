"""The trash as a mount shows it to root (`cfs.fs.client.trash`): reading and purging entries."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cfs.cli.mounted import SNAPSHOTS
from cfs.core.errors import Refused

TRASH = Path(SNAPSHOTS, ".trash")
PURGED = 2000
"""Entries thrown away at once: their numbers fit into an attribute."""


@dataclass(frozen=True, slots=True)
class Entry:
    """Something in the trash."""

    held: Path
    """Where the trash shows it."""
    ino: int
    path: str
    """Where it was, from the root of the file system."""
    removed_ns: int
    mode: int
    size: int
    parent: int
    """Inode of the directory that it was in."""
    file: int
    """Inode of the file; it differs from `ino` for the note of a removed hard link."""
    had_quota: bool

    @property
    def is_directory(self) -> bool:
        """Tell whether it is a directory."""
        return stat.S_ISDIR(self.mode)

    @property
    def is_note(self) -> bool:
        """Tell whether it is a name whose file had other names when it was removed."""
        return self.file != self.ino


def all_entries(root: Path) -> list[Entry]:
    """Give everything in the trash, oldest first. Raises Refused."""
    held = root / TRASH
    try:
        found = list(_told(held))
    except PermissionError as error:
        raise Refused("only root may look into the trash; use sudo") from error
    except FileNotFoundError as error:
        raise Refused(
            f"{root} shows a subdirectory; use a mount of the whole file system for the trash"
        ) from error
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        found = list(_told_one_by_one(held))
    return sorted(found, key=lambda one: one.removed_ns)


def removed_in(root: Path, directory: int) -> list[Entry]:
    """Give what was removed in one directory, by its inode. Raises OSError."""
    return list(_told(root / TRASH, f".{directory}"))


def purge(entries: Sequence[Entry]) -> None:
    """Throw entries away for good."""
    for start in range(0, len(entries), PURGED):
        _purge(entries[start : start + PURGED])


def _purge(entries: Sequence[Entry]) -> None:
    """Throw entries away together, or one by one where the mount is of an older version."""
    numbers = b" ".join(b"%d" % one.ino for one in entries)
    try:
        os.setxattr(entries[0].held.parent, "user.cfs.purge", numbers)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
    else:
        return
    for one in entries:
        with contextlib.suppress(FileNotFoundError):
            (one.held.rmdir if stat.S_ISDIR(one.mode) else one.held.unlink)()


def _told(held: Path, among: str = "") -> Iterator[Entry]:
    """Yield what the mount tells of its trash, many at a time; see `cfs.fs.client.trash`."""
    position = f"0.0.0{among}"
    while position:
        page = json.loads(os.getxattr(held, f"user.cfs.entries.{position}"))
        for said in page["entries"]:
            yield _entry(held / said["entry"], said)
        position = page["next"]


def _told_one_by_one(held: Path) -> Iterator[Entry]:
    """Do the same on a mount of an older version."""
    for name in sorted(path.name for path in held.iterdir()):
        with contextlib.suppress(OSError):  # it went between the two
            yield _entry(held / name, json.loads(os.getxattr(held, f"user.cfs.entry.{name}")))


def _entry(held: Path, said: dict[str, Any]) -> Entry:
    path = said["directory"].rstrip("/") + "/" + said["name"]
    return Entry(
        held, said["ino"], path, said["removed_ns"], said["mode"], said["size"], said["parent"],
        said.get("file", said["ino"]), said.get("quota", False),
    )  # fmt: skip
