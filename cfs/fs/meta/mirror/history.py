"""A node's record of its runs, by which it tells its own old copies from those of a lost history.

It is `mirror-runs.json` in the node's directory, so it goes back in time together with the node:

    format  1
    runs    array of [number, [applied index by group, [log segment, offset]]], the oldest first
    disks   object: the last known path of each data disk, by its id
    check   see `formats.check_of`

It is stored from feature level 12. Without it, only the present run is known, and a copy that is
neither ahead of the node nor provably its own is kept. The disks serve while the storage
node's own list is missing, as it is after a restore.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from cfs.core import levels
from cfs.core.formats import UNREADABLE, Format, check_of, read_json
from cfs.core.mirror.lineage import Run
from cfs.fs.disk.whole import StateFile

FILE_NAME = "mirror-runs.json"
_FORMAT = Format("the runs of a mirrored node", "it is ignored", levels=(levels.MIRROR_RUNS,))
RUNS_MAX = 100


class Contents(msgspec.Struct, frozen=True):
    """The contents of the file."""

    runs: list[Run] = []
    disks: dict[str, str] = {}


class History:
    """The known runs of one process."""

    def __init__(self, file: StateFile) -> None:
        self._file = file
        self._saved = Contents()
        with suppress(OSError):
            self._saved = decode(file.read())
        self.runs, self.disks = self._saved.runs, self._saved.disks

    def as_files(self) -> dict[str, bytes]:
        """Return the file as it was last stored, whatever has happened to it since."""
        return {FILE_NAME: encode(self._saved)} if self._saved.runs else {}

    def begin(self, run: Run) -> None:
        """Add the present run."""
        self.runs = [*self.runs, run][-RUNS_MAX:]

    def renumber(self, number: int) -> None:
        """Raise the number of the present run."""
        self.runs = [*self.runs[:-1], self.runs[-1]._replace(number=number)]

    def save(self) -> None:
        """Store the runs and the disks durably if they have changed. Raises OSError."""
        if (contents := Contents(self.runs, self.disks)) != self._saved:
            self._file.write(encode(contents))
            self._saved = contents


def encode(contents: Contents) -> bytes:
    """Return the contents of the file."""
    members = {"format": _FORMAT.version, **msgspec.json.decode(msgspec.json.encode(contents))}
    return msgspec.json.encode({**members, "check": check_of(members)}) + b"\n"


def decode(data: bytes | None) -> Contents:
    """Return the contents of a file; empty ones if it is missing, damaged or of a later version."""
    try:
        return read_json(data or b"", Contents, _FORMAT, FILE_NAME)
    except (levels.Newer, *UNREADABLE):
        return Contents()
