"""The data and protection that users were promised, and where the data was last intact.

Files consist of blocks of unique random bytes. A block is known by its number wherever it is found,
so the model needs no rules about clones, snapshots or chunks.
"""

from __future__ import annotations

import copy
import dataclasses
import random
from collections import defaultdict
from collections.abc import Iterable
from itertools import chain
from typing import NamedTuple

BLOCK = 16 << 10
BACKUPS = "the backups"
"""The name of the repository among the places that hold data. The others are the sites."""
UNKNOWN = 0
"""The number of a block that nobody wrote."""

Blocks = tuple[int, ...]
Tree = dict[str, Blocks]
"""The contents of files, by path."""


class Version(NamedTuple):
    """A version of an S3 object."""

    key: str
    id: str
    block: int
    locked: bool


@dataclasses.dataclass
class Promises:
    """The required contents of the file system at one time."""

    live: Tree = dataclasses.field(default_factory=dict)
    snapshots: dict[str, Tree] = dataclasses.field(default_factory=dict)
    trash: dict[int, Blocks] = dataclasses.field(default_factory=dict)
    """The deleted files whose retention has not ended, by inode number."""
    versions: list[Version] = dataclasses.field(default_factory=list)
    protections: set[str] = dataclasses.field(default_factory=set)
    """The names of the protections that are on; see `protections`."""
    classes: dict[str, str] = dataclasses.field(default_factory=dict)
    """The storage class that was assigned to each directory, by path."""
    edits: dict[str, int] = dataclasses.field(default_factory=dict)
    """A number for each path, which changes whenever its file does."""

    def current(self) -> set[int]:
        """Return the blocks that a backup taken now would contain."""
        return blocks_of(self.live.values()) | {version.block for version in self.versions}

    def all(self) -> set[int]:
        """Return the blocks that a site must keep."""
        in_snapshots = (blocks for tree in self.snapshots.values() for blocks in tree.values())
        return self.current() | blocks_of(chain(in_snapshots, self.trash.values()))


class Oracle:
    """Tracks the promises, and the blocks that each place is known to have."""

    def __init__(self, seed: str) -> None:
        self.top = "/data"
        """The directory of all files other than S3 objects."""
        self.promises = Promises()
        self.stranded = Promises()
        """The data that a metadata restore has rolled back, until the hold is released."""
        self.intact: dict[str, set[int]] = defaultdict(set)
        """The promised blocks that each place had at the last look."""
        self.damaged: dict[str, set[int]] = defaultdict(set)
        """The blocks that injected faults have made unreadable at each place."""
        self._rng = random.Random(f"{seed}/blocks")
        self._data = [bytes(BLOCK)]
        self._numbers: dict[bytes, int] = {}
        self._edits = 0
        self._restored = ""

    @property
    def trash(self) -> str:
        """The path of the trash of the volume that has the files."""
        return self.top.removesuffix("/data") + "/.snapshots/.trash"

    def new_blocks(self, count: int) -> Blocks:
        first = len(self._data)
        for number in range(first, first + count):
            self._data.append(self._rng.randbytes(BLOCK))
            self._numbers[self._data[-1]] = number
        return tuple(range(first, first + count))

    def data(self, blocks: Iterable[int]) -> bytes:
        return b"".join(self._data[block] for block in blocks)

    def identify(self, data: bytes) -> Blocks:
        """Return the numbers of the blocks in a file's contents."""
        pieces = (bytes(data[at : at + BLOCK]) for at in range(0, len(data), BLOCK))
        return tuple(self._numbers.get(piece, UNKNOWN) for piece in pieces)

    def set_file(self, path: str, blocks: Blocks | None) -> None:
        """Record a file's new contents; None means that it was deleted."""
        self._edits += 1
        self.promises.edits[path] = self._edits
        if blocks is None:
            del self.promises.live[path]
        else:
            self.promises.live[path] = blocks

    def promised(self, place: str) -> set[int]:
        """Return the blocks that a place may not lose once it has them."""
        if place == BACKUPS:
            return self.promises.current() | self.stranded.current()
        return self.promises.all() | (set() if place == self._restored else self.stranded.all())

    def release_unpromised(self) -> None:
        """Stop expecting the blocks that their owners have given up, even if they return later."""
        for place, blocks in self.intact.items():
            blocks.intersection_update(self.promised(place))

    def give_up(self, place: str) -> None:
        """Record that a fault may have destroyed any block of a place."""
        self.damaged[place] |= self.intact.pop(place, set())

    def save(self) -> Promises:
        return copy.deepcopy(self.promises)

    def roll_back(self, place: str, saved: Promises) -> None:
        """Account for a metadata restore, after which the unchanged files must be readable."""
        now = self.promises
        unchanged = (b for path, b in saved.live.items() if saved.edits[path] == now.edits[path])
        versions = {version.block for version in set(saved.versions) & set(now.versions)}
        self.intact[place] &= blocks_of(unchanged) | versions
        self.damaged[place] |= saved.all() - self.intact[place]
        self.stranded, self.promises, self._restored = now, copy.deepcopy(saved), place


def blocks_of(files: Iterable[Blocks]) -> set[int]:
    return set(chain.from_iterable(files))
