"""Verifies a fragment's header and blocks on disk against its index entry.

Reads bypass the page cache, so the disk itself is checked. All functions block and change nothing.
"""

from __future__ import annotations

from cfs.core.errors import NotFound
from cfs.core.levels import Newer
from cfs.core.segment.record import RecordKind, blocks_match, decode_header, place_of
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.index import FragmentIndex
from cfs.fs.store.volume import VolumeLog


def damage_of(
    index: FragmentIndex, log: VolumeLog, disk_id: bytes, segment: bytes, number: int
) -> tuple[FragmentEntry | None, str]:
    """Verify a stored fragment; return its index entry and a description of any damage.

    The description is empty if the fragment is intact.

    The entry is None if the fragment is no longer stored. Raises IndexDamaged.
    """
    seen: FragmentEntry | None = None
    while True:
        entry = index.get(segment, number)
        damage = "" if entry is None else _damage_at(log, disk_id, segment, number, entry)
        if not damage or entry == seen:  # read twice, wrong twice
            return entry, damage
        seen = entry


def is_intact(log: VolumeLog, entry: FragmentEntry) -> bool:
    """Return whether a fragment's payload matches its checksums; may read from the cache."""
    try:
        data = log.read(entry.volume, entry.payload_at, entry.payload_length)
    except (NotFound, OSError):
        return False
    return len(data) == entry.payload_length and blocks_match(entry.block_crcs, 0, data)


def _damage_at(
    log: VolumeLog, disk_id: bytes, segment: bytes, index: int, entry: FragmentEntry
) -> str:
    """Describe the damage in a fragment's record, or return "" if it is intact."""
    try:
        log.forget(entry.volume, entry.offset, entry.span)
        data = memoryview(log.read(entry.volume, entry.offset, entry.length))
    except NotFound as error:
        return str(error)
    except OSError as error:
        return f"it cannot be read ({error.strerror or error})"
    if len(data) < entry.length:
        return f"its volume {entry.volume} ends inside it"
    start = entry.payload_at - entry.offset
    if not blocks_match(entry.block_crcs, 0, data[start:]):
        return f"its bytes in volume {entry.volume} do not match their checksums"
    try:
        record = decode_header(data[:start], place_of(disk_id, entry.volume, entry.offset))
    except Newer:
        return ""  # its checksum is right
    if record is None or record.kind not in (RecordKind.FRAGMENT, RecordKind.STUB):
        return f"its header in volume {entry.volume} does not match its checksum"
    if (record.segment, record.index) != (segment, index) or (
        FragmentEntry.of(record, entry.volume, entry.offset, data[start:]) != entry
    ):
        return f"its header in volume {entry.volume} describes another fragment"
    return ""
