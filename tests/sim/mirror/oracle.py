"""Finds the history of changes that a system disk or a copy holds, if it holds one intact.

It shares only the cipher and the log's own reader with the product, and changes nothing.
"""

from contextlib import suppress
from types import SimpleNamespace

from cfs.core.errors import Corrupt
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.mirror.copy_format import (
    HEADER_BYTES,
    Cipher,
    Header,
    LogSizes,
    LogWrite,
    StateChanges,
)
from cfs.fs.meta.state.group_record import decode_group, meta_key, record_hash
from tests.sim.mirror.machine import GROUP, SLOT, TALLY


def on_system_disk(machine):
    """Return the changes on the system disk, or None if it is damaged."""
    if machine.is_removed or machine.store.flipped:
        return None
    return _history(machine.system.contents(), machine.store.contents())


def on_data_disks(machine):
    """Return the changes in each complete and intact copy, by disk and file name."""
    found = {
        (disk.name, name): _in_copy(data, machine.keys)
        for disk in machine.disks.values()
        if not disk.is_missing
        for name, data in disk.contents().items()
    }
    return {place: changes for place, changes in found.items() if changes is not None}


def _in_copy(data, keys):
    file = SimpleNamespace(path="", size=len(data), read=lambda at, count: data[at : at + count])
    for key in keys:
        with suppress(Corrupt):
            return _replay(Cipher(Header.read(file), key), file)
    return None


def _replay(cipher, file):
    segments, pairs, is_complete = {}, {}, False
    _, end = next(cipher.frames_backward(file), (None, HEADER_BYTES))
    for frame in cipher.frames(file, end):
        is_complete = frame.is_complete
        match frame.record:
            case StateChanges(changes):
                pairs.update(changes)
            case LogWrite(name, offset, length, data):
                old = segments.get(name, b"").ljust(offset, b"\0")
                segments[name] = old[:offset] + data.ljust(length, b"\0") + old[offset + length :]
            case LogSizes(sizes):
                segments = {n: segments.get(n, b"")[:s].ljust(s, b"\0") for n, s in sizes.items()}
    pairs = {key: value for key, value in pairs.items() if value}
    return _history(segments, pairs, has_all_entries=True) if is_complete else None


def _history(segments, pairs, *, has_all_entries=False):
    """A copy keeps every log entry, so a tally that rests on a stale read loses nothing."""
    directory = MemoryDirectory()
    for name, data in segments.items():
        directory.write_whole(name, data)
    try:
        log = Wal(directory).replayed.get(GROUP)
    except Corrupt:
        return None
    changes = [value for key, value in sorted(pairs.items()) if key.startswith(SLOT + b"c")]
    if data := pairs.get(meta_key(GROUP)):
        total = sum(record_hash(k[2:], v) for k, v in pairs.items() if k.startswith(SLOT))
        record, tally = decode_group(data), sum(change[2] + 1 for change in changes)
        if int(pairs.get(SLOT + TALLY, 0)) != tally:
            if not has_all_entries or len(changes) != record.applied:
                return None
        elif total % (1 << 128) != int.from_bytes(record.digest, "little"):
            return None
    elif changes:
        return None
    if log is None or log.snapshot.index > len(changes):
        return None
    return (*changes, *(entry.data for entry in log.entries if entry.index > len(changes)))
