"""Reads an LMDB file's free list to distinguish truncation from a validly short file.

LMDB writes no page that a transaction allocated and gave up again. So a file may end before the
last page that its meta page names, "if the freeDB lists the final pages" (`mm_last_pg` in mdb.c):
whole exactly when every page beyond its end is free. py-lmdb does not show that list, so it is read
here, by pread: a map would fault on what is not there. Only pages of the free list are read.

Format 1 of LMDB 0.9, on machines of 64 bits and little endian (mdb.c; page numbers are u64):

    page   pgno 8, pad 2, flags 2, lower 2, upper 2 (overflow: count of pages 4), then u16 offsets
           of nodes, as many as (lower - 16) / 2
    node   lo 2, hi 2, flags 2, key size 2, key, data
           of a branch: page number lo | hi << 16 | flags << 32
           of a leaf: data size lo | hi << 16; with flag 1 the data is the number of its first page
    meta   pages 0 and 1, after 16 bytes: magic 4, version 4, address 8, map size 8, two trees,
           last page 8, transaction 8
    tree   pad 4, flags 2, depth 2, branch 8, leaf 8, overflow 8, entries 8, root 8; the first is
           the free list, its pad the page size
    free   data of the first tree: count 8, then so many page numbers

A later LMDB has magic and version in its meta pages, too, perhaps a little further on: where both
name the same version, which is not known here, the file is not damaged.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from cfs.core.formats import Format

_FORMAT = Format("an LMDB file", "same as for its contents: a node's metadata or a disk's index")
_MAGIC, _VERSION = 0xBEEFC0DE, _FORMAT.version
_MAGIC_BYTES = _MAGIC.to_bytes(4, "little")
_MAGIC_WITHIN = 64
_PAGE_BYTES = tuple(1 << bits for bits in range(9, 17))
_HEADER_BYTES = 16
_BRANCH, _LEAF, _OVERFLOW = 1, 2, 4
_BIG_DATA = 1
_NONE = (1 << 64) - 1
_head = struct.Struct("<QHHHH")
_node = struct.Struct("<HHHH")
_tree = struct.Struct("<IHHQQQQQ")
_meta = struct.Struct("<IIQQ")
_u64 = struct.Struct("<Q")


class _Meta(NamedTuple):
    page_bytes: int
    free_root: int
    free_pages: int
    """The number of pages that hold LMDB's free list, excluding overflow pages."""
    used: int
    """The number of LMDB pages in use: the data tree, the free list tree and the meta pages."""
    last: int
    transaction: int


class _Damaged(Exception):
    """The file is not a valid LMDB file."""


def truncation_of(file: Path) -> str:
    """Describe how much of an LMDB file has been cut off; return "" if it is complete.

    The file must be idle.

    Raises Newer, OSError.
    """
    descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    try:
        size = os.fstat(descriptor).st_size
        if not size:
            return ""  # created but never written
        meta = _newest(descriptor)
        first, end = size // meta.page_bytes, meta.last + 1
        if first >= end:
            return ""
        free = {page for page in _free_pages(descriptor, meta) if first <= page < end}
    except _Damaged as error:
        return str(error)
    finally:
        os.close(descriptor)
    lost = end - first - len(free)
    return f"it is truncated: {lost} pages that are in use lie beyond its end" if lost else ""


def miscount_of(file: Path) -> str:
    """Describe a mismatch between an LMDB file's used plus free pages and its total, or "".

    A page that counts twice would be written over. Others may write to the file as long as the
    caller holds a read transaction. Raises OSError.
    """
    descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    try:
        meta = _newest(descriptor)
        while (again := _newest(descriptor)) != meta:  # a meta page was being written
            meta = again
        count = meta.used + sum(1 for _ in _free_pages(descriptor, meta))
    except _Damaged as error:
        return str(error)
    finally:
        os.close(descriptor)
    return "" if count == meta.last + 1 else f"{count} pages are in use or free, of {meta.last + 1}"


def _newest(descriptor: int) -> _Meta:
    """Return the current meta page of an LMDB file."""
    candidates = [_meta_at(descriptor, 0)]
    if candidates[0] is not None:
        candidates.append(_meta_at(descriptor, candidates[0].page_bytes))
    else:
        candidates += [_meta_at(descriptor, size) for size in _PAGE_BYTES]
    valid = [meta for meta in candidates if meta is not None]
    if not valid:
        version = _version_at(descriptor, 0)
        if version and version in {_version_at(descriptor, size) for size in _PAGE_BYTES}:
            raise _FORMAT.later(version)
        raise _Damaged("it has no LMDB meta page")
    return max(valid, key=lambda meta: meta.transaction)


def _version_at(descriptor: int, offset: int) -> int:
    """Return the file format version in the LMDB meta page at `offset`, or 0 if none is there.

    It understands the meta page of any LMDB release.
    """
    data = os.pread(descriptor, _MAGIC_WITHIN, offset)
    at = data.find(_MAGIC_BYTES)
    return 0 if at < 0 else int.from_bytes(data[at + 4 : at + 8], "little")


def _meta_at(descriptor: int, offset: int) -> _Meta | None:
    size = _HEADER_BYTES + _meta.size + 2 * _tree.size + 16
    data = os.pread(descriptor, size, offset)
    if len(data) < size or _meta.unpack_from(data, _HEADER_BYTES)[:2] != (_MAGIC, _VERSION):
        return None
    at = _HEADER_BYTES + _meta.size
    page_bytes, _, _, branch, leaf, large, _, root = _tree.unpack_from(data, at)
    used = 2 + branch + leaf + large + sum(_tree.unpack_from(data, at + _tree.size)[3:6])
    last, transaction = struct.unpack_from("<QQ", data, at + 2 * _tree.size)
    if page_bytes not in _PAGE_BYTES:
        return None
    return _Meta(page_bytes, root, branch + leaf, used, last, transaction)


def _free_pages(descriptor: int, meta: _Meta) -> Iterator[int]:
    """Yield the page numbers on an LMDB file's free list."""
    waiting = [] if meta.free_root == _NONE else [meta.free_root]
    for _ in range(meta.free_pages):
        if not waiting:
            return
        number = waiting.pop()
        data = os.pread(descriptor, meta.page_bytes, number * meta.page_bytes)
        if len(data) < meta.page_bytes:
            raise _Damaged("it is truncated: its list of free pages lies beyond its end")
        _, _, flags, lower, _ = _head.unpack_from(data)
        if not flags & (_BRANCH | _LEAF) or not _HEADER_BYTES <= lower <= meta.page_bytes:
            raise _Damaged(f"page {number} of its list of free pages is damaged")
        for offset in struct.unpack_from(f"<{(lower - _HEADER_BYTES) // 2}H", data, _HEADER_BYTES):
            if offset + _node.size > meta.page_bytes:
                raise _Damaged(f"page {number} of its list of free pages is damaged")
            low, high, node_flags, key_bytes = _node.unpack_from(data, offset)
            if flags & _BRANCH:
                waiting.append(low | high << 16 | node_flags << 32)
                continue
            at, size = offset + _node.size + key_bytes, low | high << 16
            if node_flags & _BIG_DATA:
                first = _u64.unpack_from(data, at)[0]
                inner = os.pread(descriptor, size, first * meta.page_bytes + _HEADER_BYTES)
            else:
                inner = data[at : at + size]
            if len(inner) < size or size < _u64.size:
                raise _Damaged(
                    "it is truncated: a part of its list of free pages lies beyond its end"
                )
            count = _u64.unpack_from(inner)[0]
            yield from struct.unpack_from(f"<{min(count, size // 8 - 1)}Q", inner, 8)
