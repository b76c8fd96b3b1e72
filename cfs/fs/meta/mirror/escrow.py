"""Lets an earlier master key open the mirror until the operator has saved the new one.

A rotation creates the new key on the system disk, and the copies soon need it. So, from feature
level 14, each disk with a copy also gets `metadata-mirror/NODE-GENERATION.escrow`: the successor of
the master key of that generation (`history`), wrapped by that key (`cfs.net.wrapping`). The files
of several rotations form a chain. They go when `cfs key confirm` has seen the node's present key.

The functions block, and raise OSError.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import closing, suppress

from cfs.core.errors import CfsError
from cfs.fs.meta.mirror.directory import ESCROW_FILES, MirrorDirectory
from cfs.net import wrapping
from cfs.net.ports import Entropy

_PURPOSE = "next master key"
_READ_BYTES = 4096


def wrap(key: bytes, next_key: bytes, entropy: Entropy) -> bytes:
    """Return the contents of the file from which a master key gets its successor."""
    return wrapping.wrap(key, next_key, purpose=_PURPOSE, entropy=entropy)


def unwrap(key: bytes, contents: bytes) -> bytes | None:
    """Return the key in a file; None if it is damaged or needs another master key."""
    with suppress(CfsError):
        return wrapping.unwrap(key, contents, purpose=_PURPOSE)
    return None


def name_of(node_id: int, generation: int) -> str:
    """Return the name of the file that the master key of a generation opens."""
    return f"{node_id}-{generation}.escrow"


def generations_among(names: Iterable[str], node_id: int) -> set[int]:
    """Return the generations of a node's files."""
    matches = filter(None, map(ESCROW_FILES.fullmatch, names))
    return {int(match[2]) for match in matches if int(match[1]) == node_id}


def store(directory: MirrorDirectory, name: str, contents: bytes) -> None:
    """Durably write a file, unless its disk has these contents already."""
    with closing(directory.open(name, create=True)) as file:
        if file.read_stored(0, file.size()) != contents:
            file.write_at(0, [contents])
            file.truncate(len(contents))
            file.sync()
    directory.sync()


def erase(directory: MirrorDirectory, name: str) -> None:
    """Overwrite and remove a file, since the key that opens it may have been stolen."""
    with closing(directory.open(name)) as file:
        file.write_at(0, [bytes(min(file.size(), _READ_BYTES))])
        file.sync()
    directory.remove(name)
    directory.sync()


def keys_from(key: bytes, directories: Collection[MirrorDirectory]) -> list[bytes]:
    """Return a master key, followed by the later ones that the files on some disks yield."""
    files = []
    for directory in directories:
        for name in filter(ESCROW_FILES.fullmatch, directory.names()):
            with suppress(OSError), closing(directory.open(name)) as file:  # another disk has it
                files.append(file.pread(0, _READ_BYTES))
    keys = [key]
    for known in keys:
        found = dict.fromkeys(unwrap(known, contents) for contents in files)
        keys.extend([later for later in found if later and later not in keys])
    return keys
