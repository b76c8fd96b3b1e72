"""Timeouts and expiry of the directory entries that the kernel caches.

The kernel may cache an entry while this client holds a lease on its directory, so that a path's
directories are not looked up again for every file. Before the lease is released, every entry that
is still valid is *expired* by INVAL_ENTRY with EXPIRE_ONLY. The kernel then revalidates the entry
but does not drop it; a full INVAL_ENTRY would mark working directories as "(deleted)".

INVAL_ENTRY takes the directory lock. A request that changes the directory holds that lock until it
is answered, which may depend on the other client's operation, so two clients could deadlock.
Timeouts are therefore short, and a lease is released at the latest when they run out. After such a
recall, the directory's entries are not cached for a while, with exponential backoff. Nor are
they during a turn in a shared directory, which ends while a request holds that lock.

The reply to a revalidating LOOKUP is the only one that the kernel applies without that lock, so it
may be applied after the entry was expired. Entries returned that way within `RACE_S` are expired
again after that interval. A renamed entry keeps its timeout (`moved`).

An entry that a shard is changing is not cached until the change completes. If it is cached already,
path walks through its directory wait instead (`revalidation`). That costs far more than a LOOKUP,
so while such changes follow each other, only the entries of subdirectories are cached.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

import trio

from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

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
CHANGING_S = 0.25
"""How long after a change that waited for the shard another is expected in its directory."""
CHANGED_MAX = 256
NAMES_MAX = 65_536
"""Maximum number of tracked directory entries; further entries are not cached."""
PAUSES_MAX = 16_384
THREADS = 8

Name = tuple[int, bytes]
"""A directory's inode and a name in it."""
Expire = Callable[[int, Collection[bytes]], None]
"""Callback that expires cached entries of a directory; may block on the directory lock."""


@dataclass(slots=True, eq=False)
class Change:
    """A namespace change that waits for a metadata shard."""

    names: Sequence[Name]
    until: float
    """When the kernel's cached entries for these names time out; 0 if it has none."""
    done: trio.Event = field(default_factory=trio.Event)


class Entries:
    """Tracks the directory entries that the kernel may use without a LOOKUP."""

    def __init__(
        self,
        expire: Expire,
        has_turn: Callable[[int], bool] = lambda _: False,
        is_delegated: Callable[[int], bool] = lambda _: True,
    ) -> None:
        self._is_delegated = is_delegated
        self._changed_until: dict[int, float] = {}
        self._has_turn = has_turn
        self.enabled = False
        """The kernel can expire directory entries without dropping them (EXPIRE_ONLY)."""
        self._expire = expire
        self._limiter = trio.CapacityLimiter(THREADS)
        self._given: dict[int, dict[bytes, float]] = {}
        self._count = 0
        self._raced: dict[int, dict[bytes, tuple[float, int]]] = {}
        """The time and thread of each directory entry's last revalidating LOOKUP, by directory."""
        self._changing: Counter[Name] = Counter()
        """Directory entries that a metadata shard is currently changing."""
        self.guarded: dict[int, list[Change]] = {}
        """The changes of cached entries, by directory; its attributes must not be cached."""
        self._pauses: dict[int, tuple[float, float]] = {}

    def grant_timeout(
        self,
        parent: int,
        name: bytes,
        left_s: float,
        *,
        raced: int | None,
        is_directory: bool = False,
    ) -> float:
        """Record and return a directory entry's cache timeout in seconds.

        The timeout is at most `left_s`, the guaranteed remainder of the lease. `raced` is the
        thread that applies the reply, if it may do so without the directory lock.
        """
        if left_s <= 0 or not self.enabled or (self._changing and (parent, name) in self._changing):
            return 0.0
        now = trio.current_time()
        if parent in self._pauses and now < self._pauses[parent][0]:
            return 0.0
        may_change = not is_directory and now < self._changed_until.get(parent, 0.0)
        if self._has_turn(parent) or (may_change and not self._is_delegated(parent)):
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

    def begin_change(self, names: Sequence[Name]) -> Change:
        """Stop caching these entries, and guard their directories if any is cached.

        End a change that has an `until` with `finish_change`, and others with `resume_caching`.
        """
        until = max(self._until(*name) for name in names)
        change = Change(names, until if until > trio.current_time() else 0.0)
        self._changing.update(names)
        for parent, name in names if change.until else ():
            self.guarded.setdefault(parent, []).append(change)
            self._record(parent, name, until)  # a rename moves the entry with its timeout
        return change

    async def wait_for_lookups(self, names: Sequence[Name], thread: int) -> None:
        """Wait until the kernel has applied other threads' revalidations of these entries."""
        races = [self._raced.get(parent, {}).get(name, (0.0, thread)) for parent, name in names]
        until = max(at + RACE_S if by != thread else 0.0 for at, by in races)
        if until > trio.current_time():
            await trio.sleep_until(until)

    async def finish_change(self, change: Change) -> None:
        """Expire the entries of an answered change, and let the waiting path walks continue.

        The expiry gets the directory lock once the kernel has applied the reply. If a waiting walk
        takes that lock first, the walks continue after `RACE_S`, and since that may happen again,
        the directory's entries are not cached for a while.
        """

        async def expire(parent: int, name: bytes) -> None:
            await self._send_expiry(parent, (name,))
            self._drop(parent, {name: change.until})

        async def give_up() -> None:
            await trio.sleep(RACE_S)
            for parent in {parent for parent, _ in change.names}:
                self._pause(parent, trio.current_time())
            self.resume_caching(change)

        try:
            with trio.move_on_at(change.until):
                async with open_tasks() as watching:
                    watching.start_soon(give_up)
                    for parent, name in change.names:
                        await expire(parent, name)
                    watching.cancel_scope.cancel()
        finally:
            self.resume_caching(change)

    def resume_caching(self, change: Change) -> None:
        """Allow the entries of a completed change to be used and cached again."""
        if change.done.is_set():
            return
        change.done.set()
        self._changing -= Counter(change.names)
        if len(self._changed_until) >= CHANGED_MAX:
            self._changed_until.clear()
        for parent, _ in change.names:
            self._changed_until[parent] = trio.current_time() + CHANGING_S
        for parent, _ in change.names if change.until else ():
            self.guarded[parent].remove(change)
            if not self.guarded[parent]:
                del self.guarded[parent]

    async def wait_for_changes(self, parent: int) -> None:
        """Wait until the kernel cannot use the entries that are being changed in a directory."""
        for change in list(self.guarded.get(parent, ())):
            with trio.move_on_at(change.until):
                await change.done.wait()

    def _record(self, parent: int, name: bytes, until: float) -> None:
        names = self._given.setdefault(parent, {})
        self._count += name not in names
        names[name] = max(until, names.get(name, 0.0))

    def _until(self, parent: int, name: bytes) -> float:
        return self._given.get(parent, {}).get(name, 0.0)

    def moved(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> float:
        """Transfer a renamed directory entry's kernel cache expiry; return the seconds left."""
        until = self._until(parent, name)
        left = until - trio.current_time()
        if left <= 0:
            return 0.0
        self._record(new_parent, new_name, until)
        return left

    def has_any(self, parent: int) -> bool:
        """Return whether the kernel may have cached an entry of a directory."""
        return parent in self._given

    async def end(self, parent: int) -> None:
        """Expire a directory's cached entries; return when none from before the call is valid."""
        now = trio.current_time()
        given = {
            name: until
            for name, until in self._given.get(parent, {}).items()
            if (parent, name) not in self._changing  # these are guarded, and their lock is held
        }
        cached = {name: until for name, until in given.items() if until > now}
        if not cached:
            self._drop(parent, given)
            return
        self._pause(parent, now)
        with trio.move_on_at(max(cached.values())):
            await self._send_expiry(parent, cached)
            raced = self._raced.pop(parent, {})
            late = [n for n, (at, _) in raced.items() if at + RACE_S > now]
            if late:
                await trio.sleep_until(max(raced.values())[0] + RACE_S)
                await self._send_expiry(parent, late)
        self._drop(parent, given)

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
            LOG.warning("expire_failed", ino=parent, error=str(error))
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
        for parent in {*self._given, *self._raced}:
            expired = {n: u for n, u in self._given.get(parent, {}).items() if u <= now}
            self._drop(parent, expired)
            raced = self._raced.pop(parent, {})
            if recent := {name: race for name, race in raced.items() if race[0] + RACE_S > now}:
                self._raced[parent] = recent
