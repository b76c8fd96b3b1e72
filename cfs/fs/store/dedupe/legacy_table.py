"""The stored dedupe entries of one disk below feature level 9, as keys of its fragment index.

    D chunk key              msgpack `ChunkRef` after a version byte (1)
    R segment(16) chunk key  empty: the entries that point to a segment

A chunk key is the chunk id(32), followed by the number(2) of its volume unless that is the default
one. Changes are durable with the next checkpoint. Calls raise IndexDamaged and Newer.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

import msgspec

from cfs.core.api.store import ChunkRef
from cfs.core.ids import chunk_key, volume_of_segment
from cfs.core.kv import prefix_end
from cfs.core.levels import packer
from cfs.fs.store.dedupe.table import ENTRY_BYTES
from cfs.fs.store.index import PENDING_MAX, VALUE_VERSION, FragmentIndex, too_new

_encode = packer(ChunkRef)
_decode = msgspec.msgpack.Decoder(ChunkRef).decode


class LegacyTable:
    """The entries in a fragment index. Call from one thread at a time."""

    def __init__(self, index: FragmentIndex) -> None:
        self._index, self._pairs = index, index.pairs

    @property
    def is_behind(self) -> bool:
        """Whether the index needs a checkpoint before it takes further entries."""
        return self._index.pending > PENDING_MAX

    def find(self, key: bytes) -> ChunkRef | None:
        """Look up a chunk by `cfs.core.ids.chunk_key`."""
        value = self._pairs.get(b"D" + key)
        if value is None:
            return None
        if value[0] != VALUE_VERSION:
            raise too_new(value[0])
        return _decode(value[1:])

    def rows(self, start: bytes) -> Iterator[tuple[bytes, ChunkRef | None]]:
        """Yield each entry's segment from `start` on, and the entry unless it has been replaced."""
        for key, _ in self._pairs.scan(b"R" + start, b"S"):
            segment, ref = key[1:17], self.find(key[17:])
            yield segment, ref if ref and ref.segment == segment else None

    def change(self, forgotten: Collection[bytes], refs: Iterable[ChunkRef]) -> None:
        """Remove the entries of some segments, and then add new ones."""
        pairs = self._pairs
        for segment in pairs.present(b"R", forgotten):
            self._remove(segment)
        for ref in () if self.is_behind else refs:
            key = chunk_key(ref.chunk_id, ref.key_version)
            is_new = volume_of_segment(ref.segment) and pairs.get(b"R" + ref.segment + key) is None
            with pairs.lock:
                if is_new:
                    self._index.count_space(ref.segment, ENTRY_BYTES)
                pairs.pending[b"D" + key] = bytes([VALUE_VERSION]) + _encode(ref)
                pairs.pending[b"R" + ref.segment + key] = b""

    def _remove(self, segment: bytes) -> None:
        pairs, start = self._pairs, b"R" + segment
        for key, _ in list(pairs.scan(start, prefix_end(start))):
            ref = self.find(key[17:])
            with pairs.lock:
                self._index.count_space(segment, -ENTRY_BYTES)
                pairs.pending[key] = None
                if ref is not None and ref.segment == segment:
                    pairs.pending[b"D" + key[17:]] = None
