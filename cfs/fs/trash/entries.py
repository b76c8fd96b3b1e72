"""Reads and purges trash entries, as root (`cfs.fs.client.trash`)."""

from __future__ import annotations

import contextlib
import errno
import json
import stat
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cfs.core.errors import Refused
from cfs.fs.trash.calls import TRASH, FileCalls

PURGE_BATCH = 2000
"""Trash entries purged per batch; their inode numbers must fit in one extended attribute."""


@dataclass(frozen=True, slots=True)
class DeletedEntry:
    """A deleted file or directory in the trash."""

    trash_path: Path
    """A deleted file's or directory's path inside the trash directory."""
    ino: int
    path: str
    """The path that a trash entry had before its deletion, from the root of its volume."""
    removed_ns: int
    mode: int
    size: int
    parent: int
    """The inode number of the directory from which a trash entry was deleted."""
    file: int
    """The inode number of the file that a trash entry refers to.

    It differs from `ino` for a removed hard link.
    """
    had_quota: bool
    had_class: bool = False
    """Whether the entry is a directory with a storage class of its own."""

    @property
    def is_directory(self) -> bool:
        """Whether the trash entry is a directory."""
        return stat.S_ISDIR(self.mode)

    @property
    def is_note(self) -> bool:
        """Whether the trash entry is a removed hard link to a file that still had other links."""
        return self.file != self.ino


def all_entries(calls: FileCalls) -> list[DeletedEntry]:
    """Return all trash entries, oldest first. Raises Refused."""
    return oldest_first(scan(calls))


def oldest_first(entries: Iterable[DeletedEntry]) -> list[DeletedEntry]:
    """Sort trash entries by their deletion time."""
    return sorted(entries, key=lambda entry: entry.removed_ns)


def scan(calls: FileCalls) -> Iterator[DeletedEntry]:
    """Yield all trash entries, shard by shard. Raises Refused."""
    try:
        yield from _read_entries(calls)
    except PermissionError as error:
        raise Refused("only root may read the trash; use sudo") from error
    except FileNotFoundError as error:
        raise Refused(
            f"{calls.root} shows a subdirectory; use a mount of the whole volume for the trash"
        ) from error
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        yield from _read_entries_singly(calls)


def horizon_ns(calls: FileCalls, age_s: int) -> int:
    """Return the deletion time of entries that have an age by both this and the cluster's clock."""
    now_ns = time.time_ns()
    with contextlib.suppress(OSError):  # an older mount; a scan explains the other errors
        now_ns = min(now_ns, int(calls.getxattr(calls.root / TRASH, "user.cfs.now")))
    return now_ns - age_s * 10**9


def removed_in(calls: FileCalls, directory: int) -> list[DeletedEntry]:
    """Return the trash entries deleted from the directory with this inode. Raises OSError."""
    return list(_read_entries(calls, f".{directory}"))


def purge(calls: FileCalls, entries: Sequence[DeletedEntry]) -> None:
    """Delete trash entries permanently."""
    for start in range(0, len(entries), PURGE_BATCH):
        _purge(calls, entries[start : start + PURGE_BATCH])


def purge_while_reading(calls: FileCalls, entries: Iterable[DeletedEntry]) -> int:
    """Delete trash entries permanently as a search yields them, and return their number.

    Directories go last, because the paths of the other entries depend on them.
    """
    files: list[DeletedEntry] = []
    directories: list[DeletedEntry] = []
    count = 0
    for entry in entries:
        count += 1
        (directories if entry.is_directory else files).append(entry)
        if len(files) == PURGE_BATCH:
            purge(calls, files)
            files.clear()
    purge(calls, files + oldest_first(directories))
    return count


def _purge(calls: FileCalls, entries: Sequence[DeletedEntry]) -> None:
    """Purge one batch of trash entries, one by one if the mount runs an older release."""
    numbers = b" ".join(b"%d" % entry.ino for entry in entries)
    try:
        calls.setxattr(entries[0].trash_path.parent, "user.cfs.purge", numbers)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
    else:
        return
    for entry in entries:
        with contextlib.suppress(FileNotFoundError):
            calls.remove(entry.trash_path, is_directory=entry.is_directory)


def _read_entries(calls: FileCalls, among: str = "") -> Iterator[DeletedEntry]:
    """Yield the trash entries, fetched in pages; see `cfs.fs.client.trash`."""
    trash_path = calls.root / TRASH
    position = f"0.0.0{among}"
    while position:
        page = json.loads(calls.getxattr(trash_path, f"user.cfs.entries.{position}"))
        for fields in page["entries"]:
            yield parse_entry(trash_path / fields["entry"], fields)
        position = page["next"]


def _read_entries_singly(calls: FileCalls) -> Iterator[DeletedEntry]:
    """Yield the trash entries of a mount whose older release does not support paging."""
    trash_path = calls.root / TRASH
    for name in sorted(path.name for path in trash_path.iterdir()):
        with contextlib.suppress(OSError):  # purged since the listing
            yield parse_entry(
                trash_path / name, json.loads(calls.getxattr(trash_path, f"user.cfs.entry.{name}"))
            )


def parse_entry(trash_path: Path, fields: dict[str, Any]) -> DeletedEntry:
    """Build a trash entry from the JSON fields with which a client describes it."""
    path = fields["directory"].rstrip("/") + "/" + fields["name"]
    return DeletedEntry(
        trash_path,
        fields["ino"],
        path,
        fields["removed_ns"],
        fields["mode"],
        fields["size"],
        fields["parent"],
        fields.get("file", fields["ino"]),
        fields.get("quota", False),
        "class" in fields,
    )
