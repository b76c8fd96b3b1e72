"""Reads a whole copy back, and checks the log and the state in it as a starting node would.

A frame's tag proves only that it is stored as it was sent. Damage that was copied from the node's
own disk shows in the log's checksums, and in the digest of each Raft group's records.

The log is assembled in memory. The state may be far larger, and must not be written unencrypted to
a data disk, so it is streamed: one pass finds each key's last write, and another yields those.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

from crc32c import crc32c

from cfs.core.errors import Corrupt
from cfs.core.mirror.lineage import NO_LOG, LogEnd
from cfs.fs.meta.log import wal_replay
from cfs.fs.meta.log.wal_format import SegmentReader
from cfs.fs.meta.mirror.copy_format import (
    Cipher,
    Frame,
    LogSizes,
    LogWrite,
    NodeFiles,
    Reader,
    Record,
    StateChanges,
)
from cfs.fs.meta.state.group_record import (
    META_PREFIX,
    TRACKER_PREFIX,
    GroupRecord,
    decode_group,
    pack_slot,
    record_hash,
)

KEYS_MAX = 1_000_000
"""The most changed keys that one pass tracks, in about 150 MB. More take further passes."""


class Replay:
    """The contents of the frames that each call of `frames` yields.

    Its generators pause after each frame. They raise Corrupt or OSError for an unreadable one.
    """

    def __init__(self, frames: Callable[[], Iterator[Frame]]) -> None:
        self.segments: dict[str, bytearray] = {}
        self.files = NodeFiles({}, {})
        self.damage = ""
        """The damage that the copy has taken over from its source."""
        self.is_startable = True
        """Whether a node would start from the copy in spite of that damage."""
        self.stale: dict[int, GroupRecord] = {}
        """The groups whose records do not match their digest."""
        self.frames = frames
        self._change_count = 0

    @classmethod
    def of(cls, cipher: Cipher, file: Reader, end: int) -> Replay:
        """Return the replay of a copy up to an offset."""
        return cls(partial(cipher.frames, file, end))

    def check(self) -> Iterator[None]:
        """Assemble the log and the small files, and set `damage`."""
        for frame in self.frames():
            match frame.record:
                case StateChanges(changes, before) if before is not None:
                    self._change_count += len(changes)
                case NodeFiles():
                    self.files = frame.record
                case _:
                    assemble(self.segments, frame.record)
            yield
        groups: dict[int, GroupRecord] = {}
        yield from self._check_state(groups)
        yield from self._check_log(groups)

    @property
    def log_end(self) -> LogEnd:
        """The end of the assembled log."""
        ends = (
            (name, len(self.segments[name].rstrip(b"\0"))) for name in sorted(self.segments)[::-1]
        )
        return next((end for end in ends if end[1]), NO_LOG)

    def records(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield each record of the state once, in batches that may be empty. Follows `check`."""
        parts = self._change_count // KEYS_MAX + 1
        for part in range(parts):
            last: dict[bytes, int] = {}
            for number, changes, is_copied in self._changes(part, parts):
                # The pieces of a fill have each key once, so only other writes need an entry.
                last.update((key, number) for key in changes if not is_copied or key in last)
                yield []
            for number, changes, _ in self._changes(part, parts):
                yield [
                    (key, value)
                    for key, value in changes.items()
                    if value is not None and last.get(key, number) == number
                ]

    def _changes(
        self, part: int, parts: int
    ) -> Iterator[tuple[int, dict[bytes, bytes | None], bool]]:
        for number, frame in enumerate(self.frames()):
            write = frame.record if isinstance(frame.record, StateChanges) else StateChanges([])
            changes = {k: v for k, v in write.changes if parts == 1 or crc32c(k) % parts == part}
            yield number, changes, write.groups is None

    def _check_state(self, groups: dict[int, GroupRecord]) -> Iterator[None]:
        totals = Counter[bytes]()
        for batch in self.records():
            for key, value in batch:
                if key.startswith(META_PREFIX):
                    groups[int.from_bytes(key[2:], "big")] = decode_group(value)
                elif not key.startswith(TRACKER_PREFIX, 2):
                    totals[key[:2]] += record_hash(key[2:], value)
            yield
        for group, record in groups.items():
            total = totals[pack_slot(record.slot)] % (1 << 128)
            if record.digest and total != int.from_bytes(record.digest, "little"):
                self.damage = f"the records of group {group} do not match their digest"
                self.stale[group] = record

    def _check_log(self, groups: dict[int, GroupRecord]) -> Iterator[None]:
        replays: dict[int, wal_replay.Replay] = {}
        try:
            for name in sorted(self.segments):
                yield from self._replay_segment(name, replays)
            if groups and not self.segments:
                raise Corrupt("the log is missing")  # noqa: TRY301
            for group, replay in replays.items():
                applied = groups[group].applied if group in groups else 0
                if replay.finish(group).snapshot.index > applied:
                    raise Corrupt(f"the state of group {group} is behind its log")  # noqa: TRY301
        except Corrupt as error:
            self.damage, self.is_startable = str(error), False

    def _replay_segment(self, name: str, replays: dict[int, wal_replay.Replay]) -> Iterator[None]:
        segment = segment_reader(name, self.segments[name])
        for batch in segment.batches():
            for record in batch:
                wal_replay.replay_record(replays, record)
            yield
        if segment.torn_bytes:
            self.damage = f"{name} is damaged at offset {segment.whole_bytes}"
            if name != max(self.segments):
                raise Corrupt(self.damage)


def assemble(segments: dict[str, bytearray], record: Record | None) -> dict[str, bytearray]:
    """Apply a record to the segments of a log, and return those that it removes."""
    match record:
        case LogWrite(name, offset, length, data):
            segment = segments.setdefault(name, bytearray())
            segment += bytes(max(0, offset - len(segment)))
            segment[offset : offset + length] = data.ljust(length, b"\0")
        case LogSizes(sizes):
            for name, size in sizes.items():
                segment = segments.setdefault(name, bytearray())
                del segment[size:]
                segment.extend(bytes(size - len(segment)))
            return {name: segments.pop(name) for name in segments.keys() - sizes.keys()}
    return {}


def segment_reader(name: str, data: bytes | bytearray) -> SegmentReader:
    """Return a reader of a log segment that is in memory."""
    return SegmentReader(
        lambda offset, length: bytes(data[offset : offset + length]),
        len(data),
        name=name,
        sequence=int(name.partition("-")[2], 16),
    )
