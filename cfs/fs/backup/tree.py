"""A copy-on-write B-tree whose nodes are objects of a backup repository.

A node is the msgpack array `[keys, values]`, compressed with zstd and encrypted with AES-256-GCM.
Each node has a random key that is used once, so the nonce is zero. The values of an inner node are
references to its children, under their first keys:

    offset  size  field
    0       1     height; 0 for a leaf
    1       16    object id
    17      32    key

A reference thus both unlocks and authenticates its subtree. An update writes only the paths to the
changed leaves. Empty nodes disappear, but small ones are not merged. The manifest has the version.
"""

from __future__ import annotations

import itertools
import os
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from operator import itemgetter

import msgspec
import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cfs.core.errors import Corrupt
from cfs.fs.backup.store import REQUESTS_MAX, TREES, Store, gather, name_of, new_id

NODE_BYTES = 96 << 10
"""The size above which a node is split. One changed record costs about a tenth, compressed."""
CACHED_NODES = 256
END = b"\xff\xff"
"""A key above all others."""

Record = tuple[bytes, bytes]
_NONCE = bytes(12)
_KEY_AT = 17


class Node(msgspec.Struct, frozen=True, array_like=True):
    """The sorted keys of a tree node, and their values."""

    keys: list[bytes]
    values: list[bytes]

    def child(self, key: bytes) -> int:
        """Return the position of the child that covers a key."""
        return max(0, bisect_right(self.keys, key) - 1)


class Tree:
    """A sorted map in a repository; an empty `root` is the empty map. Reads raise Damaged."""

    def __init__(self, store: Store, root: bytes = b"") -> None:
        self.root = root
        self._store = store
        self._cache: OrderedDict[bytes, Node] = OrderedDict()

    async def get(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the values of those keys that exist."""
        found: dict[bytes, bytes] = {}

        async def search(task: tuple[bytes, list[bytes]]) -> None:
            ref, wanted = task
            node = await self.node(ref)
            if is_leaf(ref):
                for key in wanted:
                    if node.keys[at := node.child(key)] == key:
                        found[key] = node.values[at]
            else:
                groups = itertools.groupby(wanted, node.child)
                await gather(search, [(node.values[at], list(group)) for at, group in groups])

        if self.root:
            await search((self.root, sorted(keys)))
        return found

    async def page(self, start: bytes, end: bytes, limit: int) -> list[Record]:
        """Return the first `limit` records with `start <= key < end`."""
        found: list[Record] = []

        async def collect(ref: bytes) -> None:
            node = await self.node(ref)
            stop = bisect_left(node.keys, end)
            if is_leaf(ref):
                first = bisect_left(node.keys, start)
                found.extend(zip(node.keys[first:stop], node.values[first:stop], strict=True))
                return
            for at in range(node.child(start), stop):
                if len(found) >= limit:
                    return
                if node.values[at] not in self._cache:  # read ahead
                    await gather(self.node, node.values[at : min(stop, at + REQUESTS_MAX)])
                await collect(node.values[at])

        if self.root:
            await collect(self.root)
        return found[:limit]

    async def pages(
        self, start: bytes, end: bytes, limit: int = 1024
    ) -> AsyncIterator[list[Record]]:
        """Yield all records with `start <= key < end`, up to `limit` at a time."""
        while page := await self.page(start, end, limit):
            yield page
            if len(page) < limit:
                return
            start = page[-1][0] + b"\0"

    async def update(self, changes: Mapping[bytes, bytes], backup: int) -> None:
        """Write a new version of the tree durably. An empty value deletes its key."""
        if not changes:
            return
        refs = await self._rewrite(self.root, sorted(changes.items()), backup)
        while len(refs) > 1:
            refs = await self._write(refs, refs[0][1][0] + 1, backup)
        self.root = refs[0][1] if refs else b""

    async def node(self, ref: bytes) -> Node:
        """Return the node that a reference points to."""
        node = self._cache.pop(ref, None)
        if node is None:
            name = name_of(TREES, node_id(ref))
            node = await self._store.read(name, lambda data: _decode(ref, data))
        self._remember(ref, node)
        return node

    async def _rewrite(self, ref: bytes, changes: Sequence[Record], backup: int) -> list[Record]:
        """Apply changes to a subtree; return the references that replace it."""
        node = await self.node(ref) if ref else Node([], [])
        records = dict(zip(node.keys, node.values, strict=True))
        height = ref[0] if ref else 0
        if height:
            by_child = itertools.groupby(changes, lambda change: node.child(change[0]))
            tasks = [(records.pop(node.keys[at]), list(group)) for at, group in by_child]
            for refs in await gather(lambda task: self._rewrite(*task, backup), tasks):
                records.update(refs)
        else:
            records.update(changes)
        return await self._write(sorted(filter(itemgetter(1), records.items())), height, backup)

    async def _write(self, records: Sequence[Record], height: int, backup: int) -> list[Record]:
        async def put(node: Node) -> Record:
            ref = bytes([height]) + new_id(backup) + os.urandom(32)
            await self._store.put(name_of(TREES, node_id(ref)), _encode(ref, node))
            self._remember(ref, node)
            return node.keys[0], ref

        return await gather(put, _split(records))

    def _remember(self, ref: bytes, node: Node) -> None:
        self._cache[ref] = node
        if len(self._cache) > CACHED_NODES:
            self._cache.popitem(last=False)


def is_leaf(ref: bytes) -> bool:
    """Return whether a reference points to a leaf."""
    return not ref[0]


def node_id(ref: bytes) -> bytes:
    """Return the id of the object that a reference points to."""
    return ref[1:_KEY_AT]


def _split(records: Sequence[Record]) -> list[Node]:
    """Divide records into nodes of about equal size."""
    ends = list(itertools.accumulate(len(key) + len(value) for key, value in records))
    if not ends:
        return []
    count = -(-ends[-1] // NODE_BYTES)
    cuts = sorted({bisect_right(ends, ends[-1] * part // count) for part in range(count + 1)})
    return [
        Node([key for key, _ in records[start:stop]], [value for _, value in records[start:stop]])
        for start, stop in itertools.pairwise(cuts)
    ]


def _encode(ref: bytes, node: Node) -> bytes:
    packed = zstandard.compress(msgspec.msgpack.encode(node))
    return AESGCM(ref[_KEY_AT:]).encrypt(_NONCE, packed, None)


def _decode(ref: bytes, data: bytes) -> Node:
    try:
        packed = AESGCM(ref[_KEY_AT:]).decrypt(_NONCE, data, None)
    except InvalidTag:
        raise Corrupt("a tree node fails authentication") from None
    return msgspec.msgpack.decode(zstandard.decompress(packed), type=Node)
