"""The dedupe entries of one disk: the changes in memory, and when the stored ones may be read.

`publish`, `forget_all`, `recent` and the properties touch only memory. The other calls block, and
exclude one another. `flush` stores the changes.

Lookups that seek have a budget. When it is spent, the disk is *sampling* for a while: only hooks
are looked up (see `table`). After a hit, `preload` reads the entries that were written next into
memory, so that data which is written again in the same order still finds its duplicates.

A damaged table is discarded. One that cannot be opened or written is retried, and reported in
`warning`. So is one in `storage.index_dir` that hangs (see `watchdog`). None of this affects the
disk's fragments. New entries are dropped meanwhile, but removals wait in memory: an entry that
outlives a lost segment would give a later write a reference to it.
"""

from __future__ import annotations

import functools
import heapq
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from typing import TypeVar

from msgspec.structs import replace

from cfs.core.api.store import ChunkRef
from cfs.core.errors import CfsError, Corrupt, Unavailable
from cfs.core.ids import CHUNK_ID_BYTES, chunk_key
from cfs.core.kv import Store
from cfs.fs.store.buffered import IndexDamaged
from cfs.fs.store.dedupe.budget import Budget
from cfs.fs.store.dedupe.legacy_table import LegacyTable
from cfs.fs.store.dedupe.table import ID_BYTES, Table, is_hook
from cfs.fs.store.watchdog import Hung, Watchdog
from cfs.net.log import LOG

FRESH_MAX = 20_000
"""The new entries that wait for `flush`, in 10 MB. Further ones are dropped."""
FORGOTTEN_MAX = 300_000
"""The segments whose entries wait for removal. A deep scrub drops those that did not fit."""
PRELOADED = 1024
NEAR_MAX = 8192
"""The preloaded entries in memory, in 4 MB."""
SAMPLING_S = 60.0
_LOOKUP_BURST_S = 0.25
_HOOK_BURST_S = 1.0
_CLOSING_BATCHES = 8
_T = TypeVar("_T")


class DedupeIndex:
    """The entries of one disk. `open_store` opens its table, emptying it first if passed True.

    A table on another device than the disk has a `watchdog`.
    """

    def __init__(
        self, open_store: Callable[[bool], Store], watchdog: Watchdog | None = None
    ) -> None:
        self.legacy: LegacyTable | None = None
        """The entries in the fragment index, unless it has none and gets no more."""
        self.uses_table = False
        """Whether the feature level allows the table."""
        self.warning = ""
        self._open_store = open_store
        self._watchdog = watchdog
        self._table: Table | None = None
        self._bytes_used = 0
        self._is_damaged = self._is_closed = False
        self._lock, self._disk_lock = threading.Lock(), threading.Lock()
        self._fresh: dict[bytes, ChunkRef] = {}
        self._fresh_keys: dict[bytes, list[bytes]] = {}
        self._forgotten: set[bytes] = set()
        self._buckets = 0
        self._near: OrderedDict[bytes, ChunkRef] = OrderedDict()
        self._runs: deque[tuple[bytes, bytes]] = deque(maxlen=max(1, NEAR_MAX // PRELOADED // 2))
        """The first half of each range of segments that was recently preloaded."""
        self._lookups, self._hooks = Budget(_LOOKUP_BURST_S), Budget(_HOOK_BURST_S)
        self._ran_out = False

    # --- in memory -----------------------------------------------------------------------------

    @property
    def space(self) -> Mapping[int, int]:
        """The bytes that the table's entries count as, by volume; a new object after a change."""
        table = self._table
        return _NO_SPACE if table is None else table.space

    @property
    def dirty(self) -> bool:
        """Whether `flush` has something to do."""
        table = self._table
        is_settled = table.is_settled if table else not self.uses_table
        return bool(self._fresh or self._forgotten or self.warning or not is_settled)

    @property
    def is_crowded(self) -> bool:
        """Whether `flush` should come before many more entries."""
        return len(self._fresh) > FRESH_MAX // 2

    @property
    def is_seeking(self) -> bool:
        """Whether recent lookups have waited for the disk."""
        return any(each.is_charged_within(SAMPLING_S) for each in (self._lookups, self._hooks))

    @property
    def is_sampling(self) -> bool:
        """Whether only hooks are looked up."""
        return self._ran_out and self._lookups.is_charged_within(SAMPLING_S)

    @property
    def hung_directory(self) -> str:
        """The table's directory while a thread is left waiting for it, and else empty."""
        watchdog = self._watchdog
        return str(watchdog.directory) if watchdog and watchdog.is_hung else ""

    def bytes_used(self) -> int:
        """Return from memory the bytes of disk space that the table occupies."""
        return self._bytes_used if self._table else 0

    def may_hold(self, key: bytes) -> bool:
        """Return whether the disk has ever had a chunk whose id starts with the same byte."""
        table = self._table
        if self.legacy is not None or (table is None and not self.warning):
            return True
        return bool((self._buckets | (table.buckets if table else 0)) >> key[0] & 1)

    def recent(self, key: bytes) -> ChunkRef | None:
        """Look up a chunk by `cfs.core.ids.chunk_key`, among the new and preloaded entries."""
        short = _short(key)
        ref = self._fresh.get(short)
        if ref is None and (ref := self._near.get(short)) and ref.segment in self._forgotten:
            return None
        return ref and _named(ref, key)

    def publish(self, refs: Iterable[ChunkRef]) -> None:
        """Add entries; a chunk's newest entry wins."""
        with self._lock:
            for ref in refs:
                if len(self._fresh) < FRESH_MAX:
                    key = _key_of(ref)
                    if (old := self._fresh.get(key)) is None or old.segment != ref.segment:
                        self._fresh_keys.setdefault(ref.segment, []).append(key)
                    self._fresh[key] = ref
                    self._near.pop(key, None)
                    self._buckets |= 1 << key[0]

    def forget_all(self, segments: Collection[bytes]) -> None:
        """Stop offering the entries that point to any of the segments."""
        with self._lock:
            if len(self._forgotten) < FORGOTTEN_MAX:
                self._forgotten.update(segments)
            for segment in self._fresh_keys.keys() & segments:
                for key in self._fresh_keys.pop(segment):
                    if (ref := self._fresh.get(key)) and ref.segment == segment:
                        del self._fresh[key]

    def wants_preload(self, segment: bytes) -> bool:
        """Return whether `preload` would read anything."""
        if self._table is None or self._hooks.is_spent or not self.is_seeking:
            return False
        return not any(start <= segment <= middle for start, middle in tuple(self._runs))

    # --- blocking ------------------------------------------------------------------------------

    def find(self, keys: Iterable[bytes]) -> dict[bytes, ChunkRef]:
        """Look chunks up in the stored entries, as far as the budget allows."""
        with suppress(CfsError):
            return self._run(functools.partial(self._find, keys))
        return {}

    def preload(self, segment: bytes) -> None:
        """Read the entries from a segment on into memory."""
        with suppress(CfsError):
            self._run(functools.partial(self._preload, segment))

    def entries(self, after: bytes, limit: int) -> list[tuple[bytes, list[ChunkRef]]]:
        """List the entries by segment, starting after the segment `after`.

        The chunk ids of the table have only `ID_BYTES`. Raises IndexDamaged, Newer.
        """
        with suppress(_Unusable):
            return self._run(functools.partial(self._entries, after, limit))
        return []

    def flush(self, *, urgently: bool = False) -> None:
        """Store the changes, `urgently` beyond the budget. A failure drops new entries."""
        with suppress(CfsError):
            self._run(functools.partial(self._flush, urgently=urgently))

    def convert(self, limit: int) -> None:
        """Move about `limit` entries from `legacy` to the table, and drop `legacy` at the end.

        Raises Unavailable, Newer.
        """
        self._run(functools.partial(self._convert, limit))

    def close(self) -> None:
        """Store the changes, and close the table. A hung one is closed when it answers."""
        for _ in range(_CLOSING_BATCHES):
            if self.dirty:
                self.flush(urgently=True)
        self._is_closed = True
        with suppress(_Unusable):
            self._run(self._close)

    # --- private -------------------------------------------------------------------------------

    def _run(self, work: Callable[[], _T]) -> _T:
        """Run blocking work. A hang of the table's own device becomes `_Unusable`."""
        if self._watchdog is None or not self.uses_table:
            return work()
        try:
            return self._watchdog.run(work)
        except Hung as error:
            self.warning = str(error)
            with self._lock:
                self._fresh, self._fresh_keys = {}, {}
            raise _Unusable(self.warning) from error

    def _find(self, keys: Iterable[bytes]) -> dict[bytes, ChunkRef]:
        hits: dict[bytes, ChunkRef] = {}
        with suppress(CfsError), self._using():
            tables = [table for table in (self._table, self.legacy) if table is not None]
            for key in keys:
                is_sampling = self.is_sampling
                budget = self._hooks if is_sampling else self._lookups
                if is_sampling and (budget.is_spent or not is_hook(key)):
                    continue
                with budget.reading():
                    ref = next(filter(None, (table.find(key) for table in tables)), None)
                self._ran_out = is_sampling or self._lookups.is_spent
                if ref and ref.segment not in self._forgotten and (ref := _named(ref, key)):
                    hits[key] = ref
        return hits

    def _preload(self, segment: bytes) -> None:
        with suppress(CfsError), self._using():
            if self._table is None or not self.wants_preload(segment):
                return
            with self._hooks.reading():
                refs = list(islice(self._table.following(segment), PRELOADED))
            self._runs.append((segment, refs[len(refs) // 2].segment if refs else segment))
            with self._lock:
                self._near.update((_key_of(ref), ref) for ref in refs)
                while len(self._near) > NEAR_MAX:
                    self._near.popitem(last=False)

    def _entries(self, after: bytes, limit: int) -> list[tuple[bytes, list[ChunkRef]]]:
        start = after + b"\xff" * (CHUNK_ID_BYTES + 3) if after else b""
        page: dict[bytes, list[ChunkRef]] = {}
        with suppress(_Unusable), self._using():
            self._store_changes()
            for segment, ref in heapq.merge(
                (
                    (ref.segment, ref)
                    for ref in (self._table.following(start) if self._table else ())
                ),
                self.legacy.rows(start) if self.legacy else (),
                key=lambda row: row[0],
            ):
                if segment not in page and len(page) == limit:
                    break
                page.setdefault(segment, []).extend([ref] if ref else [])
        return list(page.items())

    def _flush(self, *, urgently: bool) -> None:
        with suppress(CfsError), self._using():
            self._store_changes()
            if self._table is not None:
                self._table.settle(urgently=urgently)
                self._measure(self._table)
            if self._table is not None or not self.uses_table:
                self.warning = ""

    def _convert(self, limit: int) -> None:
        with self._using():
            if self._table is None:
                raise _Unusable(self.warning)
            if (legacy := self.legacy) is None or legacy.is_behind:
                return
            self._store_changes()
            rows: dict[bytes, list[ChunkRef]] = {}
            for count, (segment, ref) in enumerate(legacy.rows(b"")):
                if segment not in rows and count >= limit:
                    break
                rows.setdefault(segment, []).extend([ref] if ref else [])
            self._table.change((), [ref for refs in rows.values() for ref in refs])
            self._table.settle()
            self._measure(self._table)
            legacy.change(rows, ())
            if not rows:
                self.legacy = None

    def _close(self) -> None:
        with self._disk_lock:
            self._close_table()

    @contextmanager
    def _using(self) -> Iterator[None]:
        """Hold the lock, with the table open if possible. Its failures become `_Unusable`."""
        with self._disk_lock:
            if self._is_closed:
                raise _Unusable("the dedupe index is closed")
            if self.uses_table and self._table is None:
                with suppress(_Unusable), self._noting_failures():
                    self._open_table()
            try:
                with self._noting_failures():
                    yield
            finally:
                if self._is_closed:  # `close` may have left this thread behind
                    self._close_table()

    @contextmanager
    def _noting_failures(self) -> Iterator[None]:
        try:
            yield
        except (IndexDamaged, _Unusable):
            raise
        except (CfsError, OSError) as error:
            if isinstance(error, Corrupt):
                LOG.warning("dedupe_index_discarded", error=str(error))
                self._is_damaged = True
                self._close_table()
            self.warning = str(error)
            raise _Unusable(self.warning) from error

    def _open_table(self) -> None:
        store = self._open_store(self._is_damaged)
        try:
            self._table, self._is_damaged = Table(store), False
        except BaseException:
            store.close()
            raise

    def _close_table(self) -> None:
        table, self._table = self._table, None
        if table is not None:
            table.store.close()

    def _measure(self, table: Table) -> None:
        """Note the size here, because the disk's own measurement must not wait for this device."""
        with suppress(OSError):
            self._bytes_used = table.store.bytes_used()

    def _store_changes(self) -> None:
        with self._lock:
            refs, forgotten = list(self._fresh.values()), self._forgotten
            if forgotten and self._near:
                near = self._near.items()
                self._near = OrderedDict(row for row in near if row[1].segment not in forgotten)
            self._fresh, self._fresh_keys, self._forgotten = {}, {}, set()
        if self.legacy is not None:
            whole = (ref for ref in refs if len(ref.chunk_id) == CHUNK_ID_BYTES)
            self.legacy.change(forgotten, () if self.uses_table else whole)
        if self._table is not None:
            try:
                self._table.change(forgotten, refs)
            except (CfsError, OSError):  # the table still has the entries when it works again
                self.forget_all(forgotten)
                raise
        elif self.uses_table:
            self.forget_all(forgotten)


class _Unusable(Unavailable):
    """The table has failed."""


_NO_SPACE: Mapping[int, int] = {}


def _short(key: bytes) -> bytes:
    return key[:ID_BYTES] + key[CHUNK_ID_BYTES:]


def _key_of(ref: ChunkRef) -> bytes:
    return chunk_key(ref.chunk_id[:ID_BYTES], ref.key_version)


def _named(ref: ChunkRef, key: bytes) -> ChunkRef | None:
    """Return an entry with the whole id that was asked for, or None if it has another."""
    chunk_id = key[:CHUNK_ID_BYTES]
    return replace(ref, chunk_id=chunk_id) if chunk_id.startswith(ref.chunk_id) else None
