"""Reads the last frames of a copy, which say how far it has got, without reading all of it."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from cfs.core.errors import Corrupt
from cfs.core.mirror.lineage import NO_LOG, Ending, LogEnd, Mark, Tail
from cfs.core.mirror.proof import Witness
from cfs.fs.meta.mirror.copy_format import (
    CURRENT,
    HEADER_BYTES,
    Cipher,
    Frame,
    Header,
    LogSizes,
    LogWrite,
    Reader,
    StateChanges,
)
from cfs.fs.meta.state.group_record import META_PREFIX, decode_group

IN_FLIGHT = 16
"""More frames than are ever sent without being awaited. Each writing thread awaits its own."""
SEARCHED_FRAMES = 256
"""How far from the end the last writes to the log are looked for."""


class Locked(Corrupt):
    """The error raised when a copy needs another master key."""


class Empty(Corrupt):
    """The error raised when a copy was interrupted before the end of its first frame."""


class Readable(NamedTuple):
    """A copy whose last valid frame ends at `end`."""

    path: Path
    header: Header
    cipher: Cipher
    last: Frame
    end: int
    last_write: StateChanges
    """The last write to the state store."""
    log_writes: list[LogWrite]
    """The last writes to the log, the last one first."""
    ending: Ending
    witness: Witness

    def matches(self, groups: Mapping[bytes, bytes]) -> bool:
        """Return whether a store has these group records before or after the last write."""
        return groups in (self.last_write.groups, groups_after(self.last_write))


def read_ending(file: Reader, header: Header, master_key: bytes) -> Readable:
    """Read the end of a copy. Raises Locked, Empty, Corrupt, Newer, OSError."""
    try:
        cipher = Cipher(header, master_key)
    except Corrupt:
        raise Locked("it needs another master key") from None
    backward = itertools.islice(cipher.frames_backward(file), SEARCHED_FRAMES)
    if (first := next(backward, None)) is None:
        is_empty = cipher.tail(file, HEADER_BYTES) is Tail.CLEAN
        raise (Empty if is_empty else Corrupt)("it has no valid frame")
    last, end = first
    recent = [last, *(frame for frame, _ in itertools.islice(backward, IN_FLIGHT))]
    writes = _last_log_writes(itertools.chain(recent, (frame for frame, _ in backward)))
    last_write = cipher.frame_at(file, last.state_at)[0].record if last.state_at else None
    if not isinstance(last_write, StateChanges):
        last_write = StateChanges([])
    *_, certain, possible = sorted([NO_LOG, NO_LOG, *writes])
    ending = Ending(
        run=last.position[0],
        certain=Mark(applied_of(last_write.groups or {}), certain),
        possible=Mark(applied_of(groups_after(last_write)), possible),
        is_complete=last.is_complete,
        tail=cipher.tail(file, end),
    )
    witness = Witness(
        path=str(file.path),
        disk=str(file.path.parents[1]),
        copy_id=header.copy_id,
        position=last.position,
        recent=recent[-1].position,
        time_s=last.time_s,
        copies=last.copies,
        is_complete=last.is_complete,
        is_marked_current=file.path.suffix == CURRENT,
        tail=ending.tail,
    )
    log_writes = list(writes.values())
    return Readable(file.path, header, cipher, last, end, last_write, log_writes, ending, witness)


def applied_of(groups: Mapping[bytes, bytes]) -> dict[int, int]:
    """Return the applied index of each Raft group in a store's group records."""
    return {
        int.from_bytes(key[len(META_PREFIX) :], "big"): decode_group(record).applied
        for key, record in groups.items()
    }


def groups_after(write: StateChanges) -> dict[bytes, bytes]:
    """Return the group records that a write to the state store leaves."""
    changed = {key: value for key, value in write.changes if key.startswith(META_PREFIX)}
    return {key: value for key, value in {**(write.groups or {}), **changed}.items() if value}


def _last_log_writes(backward: Iterable[Frame]) -> dict[LogEnd, LogWrite]:
    """Return the last two writes by their ends, without what a later truncation has removed."""
    sizes: dict[str, int] | None = None
    writes: dict[LogEnd, LogWrite] = {}
    for frame in backward:
        match frame.record:
            case LogSizes() if sizes is None:
                sizes = frame.record.sizes
            case LogWrite(name, offset, length, data):
                if sizes is not None:
                    data = data[: max(0, sizes.get(name, 0) - offset)].rstrip(b"\0")
                if data:
                    writes[name, offset + len(data)] = LogWrite(name, offset, length, data)
                if len(writes) > 1:
                    break
    return writes
