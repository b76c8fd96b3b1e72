"""Re-encryption: finding chunks under old volume encryption keys and replacing them.

A worker with the keys asks for the affected live and snapshot pages (`OldKeyQuery`), encrypts their
data with the current key, and points the pages at the result (`Reencrypt`). Readers see no change.
Inline data moves to segments in the process.

After `RetireKeys`, new extents under older keys are refused. If a scan of every shard then finds
none, those keys will never be needed again.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator

import msgspec
from msgspec.structs import replace

from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Condemned, FsError
from cfs.core.ids import CHUNK_ID_BYTES, SEGMENT_ID_BYTES, volume_of_key
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import collection, key_floors, keys, local_snapshots, pages
from cfs.core.meta.commands import Reencrypt, RetireKeys
from cfs.core.meta.draft import Draft
from cfs.core.meta.extents import with_chunk
from cfs.core.meta.records import INLINE, since_of
from cfs.core.meta.results import Done, Reencrypted

SCANNED_MAX = 512
"""The most extent map pages scanned per reply; each costs the leader about 50 us."""
FOUND_BYTES_MAX = 4 << 20
"""The total plaintext size at which a listing of extents to re-encrypt is cut off.

One extent page is always included.
"""
PAGES_MAX = 64
"""The most extent map pages per re-encryption command; each may have 64 extents."""


class OldKeyQuery(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="old"):
    """Ask a shard for the next extents that are encrypted with an old encryption key version.

    Returns the extent pages after key `after` that use a version below `below`.
    """

    below: int
    after: bytes = b""
    floors: tuple[int, ...] = ()
    """The same as `below`, for volumes other than the default one."""


class OldPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The extents in one page of a file's extent map that need re-encrypting with a newer key.

    Any inline ciphertext is included.
    """

    key: bytes
    extents: tuple[Extent, ...]

    @property
    def key_version(self) -> int:
        """One of the old key versions, which names the page's volume."""
        return self.extents[0].key_version


class OldReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A batch of extent map pages whose data needs re-encrypting with a newer key.

    It includes the next cursor, which is empty at the end.
    """

    pages: tuple[OldPage, ...]
    after: bytes = b""


def old_pages(kv: Reader, query: OldKeyQuery) -> OldReply:
    """Return the next batch of extent map pages that use old volume encryption keys."""
    matches: list[OldPage] = []
    size = 0
    floors = {volume_of_key(version): version for version in (*query.floors, query.below)}
    for number, (key, value) in enumerate(_pages(kv, query.after)):
        tiles: list[Extent] = []
        ino, offset = keys.page_position(key)
        if value:  # else the page did not exist in a local snapshot
            pages.decode_into(tiles, offset, value)
        old = [
            t
            for t in tiles
            if t.kind is not ExtentKind.HOLE
            and t.key_version < floors.get(volume_of_key(t.key_version), 0)
        ]
        if old:
            matches.append(OldPage(key=key, extents=tuple(_with_bytes(kv, ino, t) for t in old)))
            size += sum(tile.raw for tile in old)
        if size >= FOUND_BYTES_MAX or number + 1 >= SCANNED_MAX or len(matches) >= PAGES_MAX:
            return OldReply(pages=tuple(matches), after=key)
    return OldReply(pages=tuple(matches))


def reencrypt(draft: Draft, command: Reencrypt) -> Reencrypted:
    """Point extent map pages at re-encrypted chunks.

    Raises Condemned, or EINVAL for an invalid reference.
    """
    refs = dict(command.chunks)
    for ref in refs.values():
        _check(ref)
    collection.check_segments(draft, {ref.segment: None for ref in refs.values()})

    def change(tile: Extent) -> Extent:
        ref = refs.get(tile.chunk_id) if tile.kind is not ExtentKind.HOLE else None
        if ref is None or ref.key_version <= tile.key_version or ref.raw != tile.raw:
            return tile
        if volume_of_key(ref.key_version) != volume_of_key(tile.key_version):
            return tile
        return with_chunk(tile, ref)

    replaced = 0
    for key in command.pages:
        if not draft.get(key):
            continue  # it was written over, or its snapshot is gone
        if key[:1] == b"e":
            replaced += pages.repack(draft, *keys.page_position(key), change)
        elif key.startswith(keys.KEPT_PAGES):
            replaced += _reencrypt_kept(draft, key, change)
    return Reencrypted(replaced=replaced)


def retire_keys(draft: Draft, command: RetireKeys) -> Done:
    """Raise the minimum volume encryption key version accepted for new extents (`RetireKeys`)."""
    draft.state.key_floor = max(draft.state.key_floor, command.below)
    key_floors.raise_to(draft.kv, command.floors)
    return Done()


def check_keys(draft: Draft, new: tuple[Extent, ...] | list[Extent]) -> None:
    """Refuse new extents encrypted with a retired key, so that the client re-encrypts them.

    Raises Condemned.
    """
    versions = {e.key_version for e in new if e.kind is not ExtentKind.HOLE}
    if retired := {v for v in versions if key_floors.is_retired(draft, draft.state, v)}:
        old = [e for e in new if e.kind is not ExtentKind.HOLE and e.key_version in retired]
        raise Condemned(
            f"{len(old)} extents are sealed with a retired key: seal and upload their chunks again",
            segments=[e.segment for e in old if e.segment],
        )


def _reencrypt_kept(draft: Draft, key: bytes, change: Callable[[Extent], Extent]) -> int:
    """Point extents that only snapshots use at their re-encrypted chunks."""
    value = draft.get(key)
    assert value is not None
    ino, offset = keys.page_position(key)
    before: list[Extent] = []
    pages.decode_into(before, offset, value)
    after = [change(tile) for tile in before]
    count = 0
    for old, new in zip(before, after, strict=True):
        if new is old:
            continue
        count += 1
        bucket = keys.KEPT | old.offset >> keys.BUCKET_SHIFT
        if old.kind is not ExtentKind.INLINE:
            draft.refer(old.segment, ino, bucket, -1)
        elif key[:1] == b"h":  # local snapshots have copies of inline data: see `PurgeRetired`
            draft.keep_inline(old.inline_id, ino, -1)
        draft.refer(new.segment, ino, bucket, 1)
    if count:
        draft.put(key, pages.encode(after, since_of(value)))
    return count


def _pages(kv: Reader, after: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the extent map pages after a key: those of live files, then those of snapshots.

    In this order a page that is overwritten during the scan is still found.
    """
    for prefix in (b"e", *keys.KEPT_PAGES):
        start, end = prefix, prefix_end(prefix)
        if after < end:
            yield from kv.scan(max(start, after + b"\0") if after else start, end)


def _with_bytes(kv: Reader, ino: int, tile: Extent) -> Extent:
    if tile.kind is not ExtentKind.INLINE:
        return tile
    value = kv.get(keys.inline(ino, tile.inline_id))
    value = value or local_snapshots.saved_inline(kv, ino, tile.inline_id)
    return tile if value is None else replace(tile, inline=INLINE.decode(value).ciphertext)


def _check(ref: ChunkRef) -> None:
    if (
        len(ref.segment) != SEGMENT_ID_BYTES
        or len(ref.chunk_id) != CHUNK_ID_BYTES
        or ref.at < 0
        or ref.stored <= 0
        or ref.at + ref.stored > ref.segment_length
    ):
        raise FsError(errno.EINVAL, "a re-encrypted chunk lies outside its segment")
