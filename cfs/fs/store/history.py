"""The recent openings of a disk, from which the root leader sees that it has gone back in time.

`cfs-history.json`, from feature level 8:

    format     1
    openings   array of [id (hexadecimal), the log position at which it began], oldest first
    check      in later formats: see `formats.check_of`

Closing the disk adds an entry with the id `closure_of(opening)`. To earlier releases, that is an
opening without writes.

A position alone would not do: a reverted disk can write past the position that the leader knows.
A file that is missing, unreadable or out of date costs only one needless comparison of the node.
"""

from __future__ import annotations

import itertools

import msgspec

from cfs.core import levels
from cfs.core.api.incarnations import DiskMark, closure_of
from cfs.core.formats import UNREADABLE, Format, read_json
from cfs.core.segment.record import ALIGNMENT
from cfs.fs.disk.port import Directory

_FORMAT = Format("the history of a disk", "it is ignored", levels=(levels.INCARNATIONS,))
FILE_NAME = "cfs-history.json"
OPENINGS_MAX = 32
"""The entries kept. A node that adds more without reaching the root leader is compared in vain."""
_EXACT = 1 << 62
"""Positions above this count blocks instead of bytes."""


class _File(msgspec.Struct, frozen=True, kw_only=True):
    format: int
    openings: tuple[tuple[str, int], ...]


class History:
    """The openings of one disk. The constructor, `begin` and `close` block."""

    def __init__(self, directory: Directory, disk_id: bytes) -> None:
        self._directory = directory
        self._disk_id = disk_id
        self._openings = _read(directory) or [(b"", 0)]
        self.has_begun = False
        """Whether this process has added its opening. Until then it continues the last one."""

    def begin(self, opening: bytes, position: int) -> None:
        """Durably add an opening. Raises OSError."""
        openings = [*self._openings, (opening, _short(position))][-OPENINGS_MAX:]
        content = _File(format=_FORMAT.version, openings=tuple((o.hex(), p) for o, p in openings))
        self._directory.write_whole(FILE_NAME, msgspec.json.encode(content))
        self._openings, self.has_begun = openings, True

    def close(self, position: int) -> None:
        """Durably note that this process has written its last record. Raises OSError."""
        if self.has_begun:
            self.begin(closure_of(self.opening), position)
            self.has_begun = False

    @property
    def opening(self) -> bytes:
        """The id of the current opening."""
        return self._openings[-1][0]

    def marks(self, position: int) -> list[DiskMark]:
        """Return the end of each opening, oldest first; the current one is at `position`."""
        starts = [*self._openings, (b"", _short(position))]
        return [
            DiskMark(disk_id=self._disk_id, opening=opening, position=end)
            for (opening, _), (_, end) in itertools.pairwise(starts)
        ]


def _short(position: int) -> int:
    """Return a log position in 63 bits. It would outgrow a message after 16 PiB of writes."""
    return _EXACT + (position - _EXACT) // ALIGNMENT if position > _EXACT else position


def _read(directory: Directory) -> list[tuple[bytes, int]]:
    try:
        file = directory.open(FILE_NAME)
    except FileNotFoundError:
        return []
    try:
        openings = read_json(file.pread(0, 1 << 16), _File, _FORMAT).openings
        return [(bytes.fromhex(opening), position) for opening, position in openings]
    except (OSError, ValueError, levels.Newer, *UNREADABLE):
        return []
    finally:
        file.close()
