"""A node's record of its runs, by which it tells its own old copies from those of a lost history.

It is `mirror-runs.json` in the node's directory, so it goes back in time together with the node:

    format   1
    runs     array of [number, [applied index by group, [log segment, offset]]], the oldest first
    disks    object: the last known path of each data disk, by its id
    key      from level 13: [generation, hash] of the master key; each new key has a higher one
    holders  from level 13: the ids of the disks that may have a copy which is marked as current
    former   from level 13: like `disks`, those that left the list unseen, the oldest first
    moves    from level 13: the numbers of the last notes that replaced a copy (`copy_format`)
    escrow   from level 14: the contents of the files of `escrow` in base64, by generation
    check    see `formats.check_of`

It is stored from feature level 12. Without it, only the present run is known, and a copy that is
neither ahead of the node nor provably its own is kept. The disks serve while the storage
node's own list is missing, as it is after a restore.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import msgspec

from cfs.core import levels
from cfs.core.formats import UNREADABLE, Format, check_of, read_json
from cfs.core.mirror.lineage import Mark, Run
from cfs.fs.disk.whole import StateFile

FILE_NAME = "mirror-runs.json"
_FORMAT = Format("the runs of a mirrored node", "it is ignored", levels=(levels.MIRROR_RUNS,))
RUNS_MAX = 100
MOVES_MAX = 100
FORMER_MAX = 8
"""How many disks that have been given up are watched. Each has a thread."""


class Contents(msgspec.Struct, frozen=True, omit_defaults=True):
    """The contents of the file."""

    runs: list[Run]
    disks: dict[str, str]
    key: tuple[int, str] | None = None
    holders: tuple[str, ...] = ()
    former: dict[str, str] = {}
    moves: tuple[int, ...] = ()
    escrow: dict[int, bytes] = {}


class History:
    """The known runs of one process."""

    def __init__(self, file: StateFile) -> None:
        self._file = file
        data: bytes | None = b""
        with suppress(OSError):
            data = file.read()
        self._saved = decode(data)
        self._is_lost = data is not None and not self._saved.runs
        self.runs, self.disks = self._saved.runs, self._saved.disks
        self.holders, self.former = self._saved.holders, self._saved.former
        self.moves, self._key = self._saved.moves, self._saved.key
        self.escrow = self._saved.escrow

    @property
    def generation(self) -> int:
        """The generation of the master key; 0 if none is recorded."""
        return self._key[0] if self._key else 0

    def note_disks(self, listed: Mapping[str, str]) -> None:
        """Record the present disks. The others become former ones, unless their path is in use."""
        if self._is_lost:
            self.holders, self._is_lost = tuple(sorted(listed)), False
        known = (self.former | self.disks).items()
        former = [(i, path) for i, path in known if i not in listed and path not in listed.values()]
        self.disks, self.former = dict(listed), dict(former[-FORMER_MAX:])

    def add_move(self, now_s: int) -> int:
        """Record the number of a new note, and return it."""
        number = max(now_s, self.runs[-1].number, *self.moves) + 1
        self.moves = (*self.moves, number)[-MOVES_MAX:]
        return number

    def note_key(self, key: bytes, generations: Iterable[int]) -> None:
        """Record the master key in use. `generations` are those of the copies that it opens."""
        digest = digest_of(key)
        is_new = self._key is None or self._key[1] != digest
        self._key = max([self.generation + is_new, *generations]), digest

    def as_files(self) -> dict[str, bytes]:
        """Return the file as it was last stored, whatever has happened to it since."""
        return {FILE_NAME: encode(self._saved)} if self._saved.runs else {}

    def begin(self, run: Run) -> None:
        """Add the present run."""
        self.runs = [*self.runs, run][-RUNS_MAX:]

    def renumber(self, number: int) -> None:
        """Raise the number of the present run."""
        self.runs = [*self.runs[:-1], self.runs[-1]._replace(number=number)]

    def save(self, level: int) -> None:
        """Store the contents of a feature level durably if they have changed. Raises OSError."""
        later = (self.holders, self.former, self.moves) if level >= levels.MIRROR_HOLDERS else ()
        contents = Contents(self.runs, self.disks, self._key, *later)
        if (contents := msgspec.structs.replace(contents, escrow=self.escrow)) != self._saved:
            self._file.write(encode(contents))
            self._saved = contents


def digest_of(key: bytes) -> str:
    """Return the hash by which a node records a master key."""
    return hashlib.blake2b(key, digest_size=8, person=b"mirror-runs").hexdigest()


def read(file: StateFile) -> Contents:
    """Return the contents of the file, which a node may be using; empty ones if it is unusable."""
    with suppress(OSError):
        return decode(file.read())
    return decode(None)


def record_run(file: StateFile, start: Mark, now_s: int) -> None:
    """Durably add the run of a command that is about to change a stopped node. Raises OSError.

    Its writes would otherwise pass for progress of the last run, beyond that of a newer copy.
    """
    if (known := decode(file.read())).runs:
        run = Run(max(now_s, known.runs[-1].number) + 1, start)
        file.write(encode(msgspec.structs.replace(known, runs=[*known.runs, run][-RUNS_MAX:])))


def is_later_move(number: int, runs: Sequence[Run], moves: Sequence[int]) -> bool:
    """Return whether a history lacks a note's number, although it would remember it."""
    since = moves[0] if len(moves) == MOVES_MAX else runs[0].number if runs else 0
    return number > since and number not in moves


def encode(contents: Contents) -> bytes:
    """Return the contents of the file."""
    members = {"format": _FORMAT.version, **msgspec.json.decode(msgspec.json.encode(contents))}
    return msgspec.json.encode({**members, "check": check_of(members)}) + b"\n"


def decode(data: bytes | None) -> Contents:
    """Return the contents of a file; empty ones if it is missing, damaged or of a later version."""
    try:
        return read_json(data or b"", Contents, _FORMAT, FILE_NAME)
    except (levels.Newer, *UNREADABLE):
        return Contents([], {})
