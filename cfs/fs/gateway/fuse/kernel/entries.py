"""Timeouts and expiry of the directory entries that the kernel caches.

The kernel may cache an entry while this client holds a lease on its directory, so that a path's
directories are not looked up again for every file. Before the lease is released, every entry that
is still valid is *expired* by INVAL_ENTRY with EXPIRE_ONLY. The kernel then revalidates the entry
but does not drop it; a full INVAL_ENTRY would mark working directories as "(deleted)".

INVAL_ENTRY takes the directory lock. A request that changes the directory holds that lock until it
is answered, which may depend on the other client's operation, so two clients could deadlock.
Timeouts are therefore short, and a lease is released at the latest when they run out. After such a
recall, the directory's entries are not cached for a while, with exponential backoff.

The reply to a revalidating LOOKUP is the only one that the kernel applies without that lock, so it
may be applied after the entry was expired. Entries returned that way within `RACE_S` are expired
again after that interval. A renamed entry keeps its timeout (`moved`).

An entry that a shard is changing is not cached until the change completes (`begin_change`).
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection

import structlog
import trio

from cfs.core.errors import FsError
from cfs.fs.gateway.fuse.kernel.reopening import RETRY_S

_LOG = structlog.get_logger()

ENTRY_S = 1.0
"""The maximum time for which the kernel may cache a directory entry.

It limits how long a recall waits for a locked directory.
"""
MARGIN_S = 0.1
"""Extra seconds for which the kernel is assumed to cache a directory entry beyond its timeout.

The kernel counts in ticks, from when it applies the reply.
"""
RACE_S = 0.05
"""The time within which the kernel is assumed to have applied a LOOKUP reply."""
PAUSE_S, PAUSE_MAX_S = 2.0, 64.0
"""Initial and maximum time for which a directory's entries stay uncached after a lease recall."""
NAMES_MAX = 65_536
"""Maximum number of tracked directory entries; further entries are not cached."""
PAUSES_MAX = 16_384
REFUSED_S = 60.0
"""How long a directory entry stays uncacheable after ESTALE, until the kernel retries the call.

The caller may wait this long for the directory lock. If the entry were cached by then, the retry
would wait with the lock held and delay other callers even more.
"""
REFUSED_MAX = 4096
"""Maximum number of directory entries awaiting an ESTALE retry; exceeds the concurrent callers."""
THREADS = 8

Name = tuple[int, bytes]
"""A directory's inode and a name in it."""
Expire = Callable[[int, Collection[bytes]], None]
"""Callback that expires cached entries of a directory; may block on the directory lock."""


class Entries:
    """Tracks the directory entries that the kernel may use without a LOOKUP."""

    def __init__(self, expire: Expire) -> None:
        self.enabled = False
        """The kernel can expire directory entries without dropping them (EXPIRE_ONLY)."""
        self._expire = expire
        self._limiter = trio.CapacityLimiter(THREADS)
        self._given: dict[int, dict[bytes, float]] = {}
        self._count = 0
        self._raced: dict[int, dict[bytes, tuple[float, int]]] = {}
        """The time and thread of each directory entry's last revalidating LOOKUP, by directory."""
        self._changing: set[Name] = set()
        """Directory entries that a metadata shard is currently changing."""
        self._refused: dict[Name, float] = {}
        """Until when each directory entry stays uncacheable after its change failed with ESTALE."""
        self._refused_last: dict[int, tuple[frozenset[Name], float]] = {}
        """By thread: the names whose change last failed with ESTALE, and the retry deadline."""
        self._pauses: dict[int, tuple[float, float]] = {}

    def grant_timeout(self, parent: int, name: bytes, left_s: float, *, raced: int | None) -> float:
        """Record and return a directory entry's cache timeout in seconds.

        The timeout is at most `left_s`, the guaranteed remainder of the lease. `raced` is the
        thread that applies the reply, if it may do so without the directory lock.
        """
        now = trio.current_time()
        if self._changing or self._refused:
            key = parent, name
            if key in self._changing or self._refused.get(key, 0.0) > now:
                self._drop(parent, {name: self._until(parent, name)})
                return 0.0
        if left_s <= 0 or not self.enabled or now < self._pauses.get(parent, (0.0, 0.0))[0]:
            return 0.0
        if self._count >= NAMES_MAX:
            self._sweep(now)
            if self._count >= NAMES_MAX:
                return 0.0
        timeout_s = min(ENTRY_S, left_s)
        names = self._given.setdefault(parent, {})
        self._count += name not in names
        names[name] = now + timeout_s + MARGIN_S
        if raced is not None:
            self._raced.setdefault(parent, {})[name] = now, raced
        return timeout_s

    async def begin_change(
        self, names: Collection[Name], pid: int, *, retried: Callable[[int], bool] = lambda _: True
    ) -> None:
        """Wait until these directory entries are uncached in the kernel.

        They stay so until `changed`.

        Raises ESTALE to force a lookup, after which thread `pid` repeats its request. If the thread
        would not retry (`retried`), or has retried with a different entry, this waits for the
        entries to time out instead.
        """
        now = trio.current_time()
        again = [name for name in names if self._refused.pop(name, None) is not None]
        other, expected = self._refused_last.pop(pid, (frozenset(), 0.0))
        self._changing.update(names)
        until = max(self._until(*name) for name in names)
        if until <= now:
            return
        # another thread's change of the same entry may have removed it from `_refused`
        repeated = expected > now or (expected + REFUSED_S > now and not other.isdisjoint(names))
        # never refuse twice: the kernel hides only the first ESTALE from the caller
        if again or repeated or not retried(pid):
            await trio.sleep_until(until)
            return
        races = [self._raced.get(parent, {}).get(name, (0.0, pid)) for parent, name in names]
        await trio.sleep_until(max(at + RACE_S if by != pid else 0.0 for at, by in races))
        self._refused.update(dict.fromkeys(names, trio.current_time() + REFUSED_S))
        self._expect_retry(pid, names, ENTRY_S)
        while len(self._refused) > REFUSED_MAX:
            del self._refused[next(iter(self._refused))]
        raise FsError(errno.ESTALE)

    def retry_spent(self, pid: int) -> None:
        """Avoid ESTALE for a thread's next change, because it may have used its only retry."""
        self._expect_retry(pid, (), RETRY_S)

    def _expect_retry(self, pid: int, names: Collection[Name], within_s: float) -> None:
        self._refused_last[pid] = frozenset(names), trio.current_time() + within_s
        while len(self._refused_last) > REFUSED_MAX:
            del self._refused_last[next(iter(self._refused_last))]

    @property
    def awaiting(self) -> bool:
        """Whether any change that was refused with ESTALE still awaits its retry."""
        return bool(self._refused)

    def record_retry(self, names: Collection[Name], pid: int) -> None:
        """Stop awaiting the kernel's retry after ESTALE for names that have now been changed.

        This is called for namespace changes that needed no waiting.

        A retry completes immediately if its directory was delegated in the meantime.
        """
        for name in names:
            self._refused.pop(name, None)
        if not self._refused_last.get(pid, (frozenset(), 0.0))[0].isdisjoint(names):
            del self._refused_last[pid]

    def changed(self, names: Collection[Name]) -> None:
        """Allow directory entries to be cached again after their change has completed."""
        self._changing.difference_update(names)

    def _until(self, parent: int, name: bytes) -> float:
        return self._given.get(parent, {}).get(name, 0.0)

    def moved(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> float:
        """Transfer a renamed directory entry's kernel cache expiry; return the seconds left."""
        until = self._until(parent, name)
        left = until - trio.current_time()
        if left <= 0:
            return 0.0
        names = self._given.setdefault(new_parent, {})
        self._count += new_name not in names
        names[new_name] = max(until, names.get(new_name, 0.0))
        return left

    async def end(self, parent: int) -> None:
        """Expire a directory's cached entries; return when none from before the call is valid."""
        now = trio.current_time()
        cached = {n: u for n, u in self._given.get(parent, {}).items() if u > now}
        if not cached:
            self._drop(parent, dict(self._given.get(parent, {})))
            return
        self._pause(parent, now)
        with trio.move_on_at(max(cached.values())):
            await self._send_expiry(parent, cached)
            raced = self._raced.pop(parent, {})
            late = [n for n, (at, _) in raced.items() if at + RACE_S > now]
            if late:
                await trio.sleep_until(max(raced.values())[0] + RACE_S)
                await self._send_expiry(parent, late)
        self._drop(parent, cached)

    async def wait_expired(self) -> None:
        """Wait until all directory entries cached before this call have timed out."""
        deadlines = [until for names in self._given.values() for until in names.values()]
        await trio.sleep_until(max(deadlines, default=0.0))

    async def _send_expiry(self, parent: int, names: Collection[bytes]) -> None:
        try:
            await trio.to_thread.run_sync(
                self._expire, parent, names, limiter=self._limiter, abandon_on_cancel=True
            )
        except OSError as error:
            _LOG.warning("expire_failed", ino=parent, error=str(error))
            await trio.sleep_forever()  # until the entries time out

    def _pause(self, parent: int, now: float) -> None:
        until, pause_s = self._pauses.pop(parent, (0.0, 0.0))
        again = pause_s and now - until < 4 * pause_s
        pause_s = min(2 * pause_s, PAUSE_MAX_S) if again else PAUSE_S
        self._pauses[parent] = now + pause_s, pause_s
        if len(self._pauses) > PAUSES_MAX:
            del self._pauses[next(iter(self._pauses))]

    def _drop(self, parent: int, cached: dict[bytes, float]) -> None:
        """Mark directory entries as gone from the kernel's cache, unless it cached them again."""
        names = self._given.get(parent)
        if names is None:
            return
        for name, until in cached.items():
            if names.get(name) == until:
                del names[name]
                self._count -= 1
        if not names:
            del self._given[parent]

    def _sweep(self, now: float) -> None:
        for parent in list(self._given):
            expired = {n: u for n, u in self._given[parent].items() if u <= now}
            self._drop(parent, expired)
            raced = self._raced.get(parent, {})
            if not any(at + RACE_S > now for at, _ in raced.values()):
                self._raced.pop(parent, None)
