"""The answer of a mount daemon to `cfs status` and `cfs explain`: what it has lost, and for whom.

Any user reads it from `ATTRIBUTE` of a file or directory, which needs neither an identity nor the
cluster. `loss_reports` is the daemon's side. The value is a `MountLosses` in msgpack.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

ATTRIBUTE = b"system.cfs.losses"
LOST_FOUND = "lost+found"
"""The directory, in that of a client, with the archives of `lost_found`."""


def saved_in(client_directory: Path) -> Path | None:
    """Return a client's directory of lost files, if it holds any and can be read."""
    directory = client_directory / LOST_FOUND
    try:
        return directory if any(directory.glob("*.tar*")) else None
    except OSError:
        return None


class LostFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file or directory that has recently lost changes or locks."""

    ino: int
    path: bytes | None
    """Its last known path from the inode that was asked, if any."""
    changes: bool
    locks: bool
    age_s: int
    remedy: str = ""
    """The remedy for the programs that have it open, if their descriptors fail."""


class StoppedProgram(msgspec.Struct, frozen=True, kw_only=True):
    """A program that may change nothing on the mount."""

    session: int
    """Its process session, or 0 for all processes that the daemon cannot identify."""
    locks: tuple[int, ...]
    """The inodes that it must close. If there are none, it has lost a name and must end."""


class MountLosses(msgspec.Struct, frozen=True, kw_only=True):
    """The losses in a tree, the latest first, and the stopped programs of the whole mount."""

    cluster_id: bytes
    files: tuple[LostFile, ...] = ()
    programs: tuple[StoppedProgram, ...] = ()
    has_more: bool = False
    saved_in: bytes = b""
    """The directory with saved copies of lost files, if there are any."""
    save_failure: str = ""
