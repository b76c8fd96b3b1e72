"""The file that holds one copy of a metadata mirror: a header, then encrypted frames.

It is `DISK/metadata-mirror/NODE-COPY.current`, or `.outdated` once the node has gone on without it,
or `.rejected` once the operator has gone on from an earlier state. Integers are little endian.

    offset  size  header
         0     8  magic       "CFSMIRR" and a newline
         8     1  version     1, or 2 with a generation
         9    16  cluster id
        25     8  node id     of the process that writes the copy
        33     8  parent      for a shard process the id of its node, else 0
        41     5  created     seconds since 1970
        46     3  generation  of the master key, from feature level 13 (`history`); else 0
        49    16  copy id     random
        65    61  key         random, wrapped by the master key (`cfs.net.wrapping`)
       126     4  check       CRC-32C of the preceding bytes, big endian; later versions keep it

    offset  size  frame
         0    16  copy id     lets a reader find frames from the end, and beyond damage
        16     4  length      of the rest
        20    12  nonce       random
        32     n  `Frame`     msgpack, in AES-256-GCM; the associated data is the frame's offset

A frame is synced before the next is written, so a crash can tear only the last one, and an invalid
frame before a valid one is damage. Records overwrite whatever they name, so they can be repeated.

From feature level 13, the last copy that leaves a disk is replaced by a *note*: the empty file
`NODE-NUMBER.moved`. A node that has not recorded that number (`history`) has gone back in time, and
may not know the disks to which its mirror has moved. A copy that the operator discards leaves the
number 0. One that is gone without any note gets the empty file `NODE-0.missing` in its place, which
counts as a copy that cannot be judged.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cfs.core import levels
from cfs.core.errors import Corrupt
from cfs.core.formats import CHECK_BYTES, Format, has_check, with_check
from cfs.core.mirror.lineage import Tail
from cfs.fs.meta.mirror.directory import COPY_FILES, DIRECTORY, MirrorDirectory, RealMirrorDirectory
from cfs.net import wrapping
from cfs.net.ports import Entropy

_FORMAT = Format(
    "a metadata mirror", "nothing is restored", levels=(levels.META_MIRROR, levels.KEY_GENERATIONS)
)
VERSION = _FORMAT.version
CURRENT, OUTDATED, REJECTED = SUFFIXES = ".current", ".outdated", ".rejected"
MOVED, MISSING = ".moved", ".missing"
_MAGIC = b"CFSMIRR\n"
_HEADER = struct.Struct("<8sB16sQQQ16s61s")
HEADER_BYTES = _HEADER.size + CHECK_BYTES
_CREATED_LIMIT = 1 << 40
_PREFIX = struct.Struct("<16sI")
_OFFSET = struct.Struct("<Q")
_ID_BYTES, _KEY_BYTES, _NONCE_BYTES = 16, 32, 12
_SEARCH_BYTES = 64 << 10
_BUFFER_BYTES = 1 << 20
_PURPOSE = "key of a metadata mirror"


class StateChanges(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """One write to the state store; a value of None deletes its key."""

    changes: list[tuple[bytes, bytes | None]]
    groups: dict[bytes, bytes] | None = None
    """The store's group records before the write; None for records that were only copied."""


class LogWrite(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A range of a log segment: `data`, then zeroes up to `length`."""

    name: str
    offset: int
    length: int
    data: bytes


class LogSizes(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The sizes of all log segments. Other segments have been removed."""

    sizes: dict[str, int]


class NodeFiles(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """All small files of the node's directory by relative path, and the data disks' paths by id."""

    files: dict[str, bytes]
    disks: dict[str, str]


Record = StateChanges | LogWrite | LogSizes | NodeFiles


class Frame(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A record, and what a reader needs to judge the copy from its last frame alone."""

    position: tuple[int, int]
    """The run of the node and a counter. It is the same in all copies, and only grows."""
    time_s: int
    copies: tuple[bytes, ...]
    """The ids of the copies that were sent this frame. Any other copy is outdated."""
    is_complete: bool
    state_at: int
    """The offset of the last frame with `StateChanges.groups`, or 0."""
    record: Record | None


class Owner(NamedTuple):
    """The process whose metadata a copy holds."""

    cluster_id: bytes
    node_id: int
    parent: int = 0


class Reader:
    """Reads a copy from the disk itself, past the page cache, and keeps no file open.

    `run` executes each call to the disk. The size is that at the construction. Raises OSError.
    """

    def __init__(
        self,
        directory: MirrorDirectory,
        name: str,
        run: Callable[[Callable[[], Any]], Any] = lambda call: call(),
    ) -> None:
        self.path = directory.disk / DIRECTORY / name
        self._directory = directory
        self._run = run
        self._buffer, self._buffer_at = b"", 0
        self.size: int = run(self._measure)

    def read(self, offset: int, length: int) -> bytes:
        """Read a byte range; the result is short only at the end of the file."""
        end = min(offset + length, self.size)
        if offset < end and not self._buffer_at <= offset < end <= self._buffer_at + len(
            self._buffer
        ):
            start = offset - offset % _BUFFER_BYTES
            stop = min(end + -end % _BUFFER_BYTES, self.size)
            self._buffer, self._buffer_at = self._run(lambda: self._fetch(start, stop)), start
        return (
            self._buffer[offset - self._buffer_at : end - self._buffer_at] if offset < end else b""
        )

    def _measure(self) -> int:
        with closing(self._directory.open(self.path.name)) as file:
            return file.size()

    def _fetch(self, start: int, stop: int) -> bytes:
        with closing(self._directory.open(self.path.name)) as file:
            return file.read_stored(start, stop - start)


class Header(NamedTuple):
    """The unencrypted beginning of a copy."""

    owner: Owner
    created_s: int
    copy_id: bytes
    wrapped_key: bytes
    generation: int = 0

    @classmethod
    def new(cls, owner: Owner, master_key: bytes, now_s: int, entropy: Entropy) -> Header:
        """Return the header of a new copy, with a key of its own."""
        key = entropy.random_bytes(_KEY_BYTES)
        wrapped = wrapping.wrap(master_key, key, purpose=_PURPOSE, entropy=entropy)
        return cls(owner, now_s, entropy.random_bytes(_ID_BYTES), wrapped)

    @classmethod
    def read(cls, file: Reader) -> Header:
        """Read the header of a file. Raises Corrupt, Newer, OSError."""
        data = file.read(0, HEADER_BYTES)
        if len(data) < HEADER_BYTES or not data.startswith(_MAGIC) or not has_check(data):
            raise Corrupt("its header is damaged")
        _, version, cluster_id, node_id, parent, stamp, copy_id, key = _HEADER.unpack_from(data)
        if version > _FORMAT.version:
            raise _FORMAT.later(version, str(file.path))
        generation, created_s = divmod(stamp, _CREATED_LIMIT)
        return cls(Owner(cluster_id, node_id, parent), created_s, copy_id, key, generation)

    def rewrapped(self, old_key: bytes, new_key: bytes, entropy: Entropy) -> Header:
        """Return the header with its key wrapped by another master key."""
        key = wrapping.unwrap(old_key, self.wrapped_key, purpose=_PURPOSE)
        wrapped = wrapping.wrap(new_key, key, purpose=_PURPOSE, entropy=entropy)
        return self._replace(wrapped_key=wrapped)

    def encode(self) -> bytes:
        """Return the header's bytes."""
        version = VERSION if self.generation else 1
        stamp = self.generation * _CREATED_LIMIT + self.created_s
        fields = *self.owner, stamp, self.copy_id, self.wrapped_key
        return with_check(_HEADER.pack(_MAGIC, version, *fields))


class Cipher:
    """Encrypts and reads the frames of one copy. Raises Corrupt for another master key."""

    def __init__(self, header: Header, master_key: bytes) -> None:
        self._copy_id = header.copy_id
        self._aes = AESGCM(wrapping.unwrap(master_key, header.wrapped_key, purpose=_PURPOSE))

    def encode(self, frame: Frame, offset: int, entropy: Entropy) -> bytes:
        """Return the bytes of a frame that is written at `offset`."""
        nonce = entropy.random_bytes(_NONCE_BYTES)
        body = nonce + self._aes.encrypt(nonce, _encode(frame), _OFFSET.pack(offset))
        return _PREFIX.pack(self._copy_id, len(body)) + body

    def frame_at(self, file: Reader, offset: int) -> tuple[Frame, int]:
        """Return the frame at an offset, and its end. Raises Corrupt, OSError."""
        copy_id, length = _PREFIX.unpack(file.read(offset, _PREFIX.size).ljust(_PREFIX.size, b"\0"))
        end = offset + _PREFIX.size + length
        if (
            copy_id == self._copy_id
            and end <= file.size
            and (frame := self._open(file, offset, end))
        ):
            return frame, end
        raise Corrupt(f"the frame at offset {offset} is damaged")

    def frames(self, file: Reader, end: int) -> Iterator[Frame]:
        """Yield the frames up to an offset. Raises Corrupt, OSError."""
        offset = HEADER_BYTES
        while offset < end:
            frame, offset = self.frame_at(file, offset)
            yield frame

    def valid_frames(self, file: Reader, end: int) -> Iterator[tuple[Frame, int, int]]:
        """Yield each readable frame up to an offset, with its start and end."""
        offset = HEADER_BYTES
        while offset < end:
            try:
                frame, stop = self.frame_at(file, offset)
            except (Corrupt, OSError):
                found = -1
                with suppress(OSError):
                    found = file.read(offset + 1, _SEARCH_BYTES + _ID_BYTES).find(self._copy_id)
                offset += 1 + (found if found >= 0 else _SEARCH_BYTES)
            else:
                yield frame, offset, stop
                offset = stop

    def frames_backward(self, file: Reader) -> Iterator[tuple[Frame, int]]:
        """Yield each valid frame with its end, beginning with the last. Raises OSError."""
        end = file.size
        while end > HEADER_BYTES:
            start = max(HEADER_BYTES, end - _SEARCH_BYTES)
            data = file.read(start, end - start + _ID_BYTES - 1)
            found = len(data)
            while (found := data.rfind(self._copy_id, 0, found)) >= 0:
                with suppress(Corrupt):
                    yield self.frame_at(file, start + found)
            end = start

    def tail(self, file: Reader, offset: int) -> Tail:
        """Classify the bytes after the last valid frame, which ends at `offset`. Raises OSError."""
        prefix = file.read(offset, _PREFIX.size)
        if len(prefix) < _PREFIX.size:
            return Tail.CLEAN
        copy_id, length = _PREFIX.unpack(prefix)
        excess = offset + _PREFIX.size + length - file.size
        if not excess or self._open(file, offset, file.size):
            return Tail.ONE_FRAME
        is_cut_off = excess > 0 and copy_id == self._copy_id
        is_alone = is_cut_off and self._copy_id not in file.read(offset + 1, file.size)
        return Tail.CLEAN if is_alone else Tail.UNREADABLE

    def _open(self, file: Reader, offset: int, end: int) -> Frame | None:
        body = file.read(offset + _PREFIX.size, end - offset - _PREFIX.size)
        if len(body) <= _NONCE_BYTES:
            return None
        try:
            plain = self._aes.decrypt(
                body[:_NONCE_BYTES], body[_NONCE_BYTES:], _OFFSET.pack(offset)
            )
        except InvalidTag:
            return None
        return _decode(plain)


def name_of(header: Header) -> str:
    """Return the file name of a current copy."""
    return f"{header.owner.node_id}-{header.copy_id.hex()[:16]}{CURRENT}"


def node_of(name: str) -> int | None:
    """Return the id of the process whose copy has this file name; None for any other file."""
    is_copy = COPY_FILES.fullmatch(name) and name.endswith(SUFFIXES)
    return int(name.partition("-")[0]) if is_copy else None


def note_name(node_id: int, number: int) -> str:
    """Return the file name of a note."""
    return f"{node_id}-{number}{MOVED}"


def missing_name(node_id: int) -> str:
    """Return the name of the file that stands for a copy which has vanished."""
    return f"{node_id}-0{MISSING}"


def discard(directory: MirrorDirectory, name: str) -> None:
    """Durably replace a file with the note of a discarded copy. Raises OSError."""
    if name != (note := note_name(int(name.partition("-")[0]), 0)):
        replace_with_note(directory, name, note)


def replace_with_note(directory: MirrorDirectory, name: str, note: str) -> None:
    """Durably create a note, then unlink a file, whose other links keep its bytes. Raises OSError.

    A disk that is too full for the note loses the file first.
    """
    try:
        create_empty(directory, note)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        directory.remove(name)
        create_empty(directory, note)
    else:
        directory.remove(name)
        directory.sync()


def create_empty(directory: MirrorDirectory, name: str) -> None:
    """Durably create an empty file, unless it exists. Raises OSError."""
    directory.open(name, create=True).close()
    directory.sync()


def notes_among(names: Iterable[str], node_id: int) -> dict[str, int]:
    """Return the numbers of a node's notes by file name."""
    numbers = {name: name.removeprefix(f"{node_id}-").removesuffix(MOVED) for name in names}
    return {
        name: int(number)
        for name, number in numbers.items()
        if number.isdecimal() and name == note_name(node_id, int(number))
    }


def files_on(disk: Path) -> list[Path]:
    """List the copies on a data disk. Raises OSError."""
    names = RealMirrorDirectory(disk).names()
    return [disk / DIRECTORY / name for name in names if node_of(name) is not None]


def mark(directory: MirrorDirectory, name: str, suffix: str) -> None:
    """Durably give a copy another suffix, which works on a full disk too. Raises OSError."""
    directory.rename(name, Path(name).stem + suffix)
    directory.sync()


_encode = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(Frame).decode
