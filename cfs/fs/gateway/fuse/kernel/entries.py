"""How long the kernel may keep names, and their end.

A name has a lifetime in the kernel while this client holds a lease on its directory, so a path's
directories are not looked up again for every file below them. Before such a lease is given back
every name with life left is *expired*: INVAL_ENTRY with EXPIRE_ONLY, after which the kernel asks
again but throws nothing away (a full INVAL_ENTRY would leave working directories "(deleted)").

INVAL_ENTRY takes the directory's lock. A request that changes the directory holds it until it is
answered, and that may take what the other client wants to do first: two clients would wait for each
other. So lifetimes are short, and a lease is given back at the latest when they are over by
themselves. A directory where that happened is left without lifetimes for a while, longer each time.

A LOOKUP that refreshes a name the kernel has is the one answer taken in without that lock: it may
be taken in after the name was expired. What was so answered within `RACE_S` is expired once more
after it. A name that is moved takes its lifetime with it (`moved`).

A name that a shard is asked to change has no lifetime until that is done (`ask_anew`).
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection

import structlog
import trio

from cfs.core.errors import FsError

_LOG = structlog.get_logger()

ENTRY_S = 1.0
"""The longest lifetime: a recall waits no longer for a directory that is locked."""
MARGIN_S = 0.1
"""The kernel counts in ticks, from when the caller takes the answer in."""
RACE_S = 0.05
"""Within this time a caller has taken its answer in."""
PAUSE_S, PAUSE_MAX_S = 2.0, 64.0
"""A directory recalled has no lifetimes for so long; twice, four times... if again."""
NAMES_MAX = 65_536
"""Names remembered; more get no lifetime."""
PAUSES_MAX = 16_384
REFUSED_S = 60.0
"""So long a caller may wait for the lock of the directory until its change comes again: a name that
lives then would make it wait with the lock held, and others longer still."""
REFUSED_MAX = 4096
"""Names whose refused change is awaited again: more than callers that wait at a time."""
THREADS = 8

Name = tuple[int, bytes]
"""A directory's inode and a name in it."""
Expire = Callable[[int, Collection[bytes]], None]
"""End the lifetimes of names in a directory; may wait for its lock."""


class Entries:
    """The names the kernel may use without asking, by directory."""

    def __init__(self, expire: Expire) -> None:
        self.enabled = False
        """The kernel can expire names without dropping them."""
        self._expire = expire
        self._limiter = trio.CapacityLimiter(THREADS)
        self._given: dict[int, dict[bytes, float]] = {}
        self._count = 0
        self._raced: dict[int, dict[bytes, tuple[float, int]]] = {}
        """When a name the kernel may have was given anew, and to which thread."""
        self._changing: set[Name] = set()
        """A shard has been asked to change them."""
        self._refused: dict[Name, float] = {}
        """Whose change comes again, and until when they have no lifetime for it."""
        self._refused_last: dict[int, tuple[frozenset[Name], float]] = {}
        """By thread, the names it was refused last, and until when it is expected again."""
        self._pauses: dict[int, tuple[float, float]] = {}

    def give(self, parent: int, name: bytes, left_s: float, *, raced: int | None) -> float:
        """Give a lifetime, seconds, at most `left_s`: the time the lease is sure to last.

        `raced`: the thread that takes the answer in, where it may do so without the lock.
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
        life = min(ENTRY_S, left_s)
        names = self._given.setdefault(parent, {})
        self._count += name not in names
        names[name] = now + life + MARGIN_S
        if raced is not None:
            self._raced.setdefault(parent, {})[name] = now, raced
        return life

    async def ask_anew(
        self, names: Collection[Name], pid: int, *, retried: Callable[[int], bool] = lambda _: True
    ) -> None:
        """Return when the kernel asks for each of these names, as it does until `changed`.

        Raises ESTALE when it is to look them up first: then the request of thread `pid` comes
        again. Where it does not (`retried`), or came with another name instead, this waits until
        the names' lives are over.
        """
        now = trio.current_time()
        again = [name for name in names if self._refused.pop(name, None) is not None]
        other, expected = self._refused_last.pop(pid, (frozenset(), 0.0))
        self._changing.update(names)
        until = max(self._until(*name) for name in names)
        if until <= now:
            return
        # another thread's change of the same name may have taken the note in `_refused` away
        repeated = expected > now or (expected + REFUSED_S > now and not other.isdisjoint(names))
        # never twice: only the first time the kernel keeps it from the caller
        if again or repeated or not retried(pid):
            await trio.sleep_until(until)
            return
        races = [self._raced.get(parent, {}).get(name, (0.0, pid)) for parent, name in names]
        await trio.sleep_until(max(at + RACE_S if by != pid else 0.0 for at, by in races))
        self._refused.update(dict.fromkeys(names, trio.current_time() + REFUSED_S))
        self._refused_last[pid] = frozenset(names), trio.current_time() + ENTRY_S
        while len(self._refused) > REFUSED_MAX:
            del self._refused[next(iter(self._refused))]
        while len(self._refused_last) > REFUSED_MAX:
            del self._refused_last[next(iter(self._refused_last))]
        raise FsError(errno.ESTALE)

    @property
    def awaiting(self) -> bool:
        """Tell whether any change that was refused is to come again."""
        return bool(self._refused)

    def came(self, names: Collection[Name], pid: int) -> None:
        """Note a change by thread `pid` that needed no `ask_anew`: it may be one that was refused.

        In a directory that was delegated meanwhile it is answered at once.
        """
        for name in names:
            self._refused.pop(name, None)
        if not self._refused_last.get(pid, (frozenset(), 0.0))[0].isdisjoint(names):
            del self._refused_last[pid]

    def changed(self, names: Collection[Name]) -> None:
        """End `ask_anew`."""
        self._changing.difference_update(names)

    def _until(self, parent: int, name: bytes) -> float:
        return self._given.get(parent, {}).get(name, 0.0)

    def moved(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> float:
        """Note that a name moved, with its lifetime; give what is left of it, seconds."""
        until = self._until(parent, name)
        left = until - trio.current_time()
        if left <= 0:
            return 0.0
        names = self._given.setdefault(new_parent, {})
        self._count += new_name not in names
        names[new_name] = max(until, names.get(new_name, 0.0))
        return left

    async def end(self, parent: int) -> None:
        """Return when no name given in a directory before this call counts any more."""
        now = trio.current_time()
        given = {n: u for n, u in self._given.get(parent, {}).items() if u > now}
        if not given:
            self._drop(parent, dict(self._given.get(parent, {})))
            return
        self._pause(parent, now)
        with trio.move_on_at(max(given.values())):
            await self._tell(parent, given)
            raced = self._raced.pop(parent, {})
            late = [n for n, (at, _) in raced.items() if at + RACE_S > now]
            if late:
                await trio.sleep_until(max(raced.values())[0] + RACE_S)
                await self._tell(parent, late)
        self._drop(parent, given)

    async def over(self) -> None:
        """Return when no name given before this call counts any more."""
        untils = [until for names in self._given.values() for until in names.values()]
        await trio.sleep_until(max(untils, default=0.0))

    async def _tell(self, parent: int, names: Collection[bytes]) -> None:
        try:
            await trio.to_thread.run_sync(
                self._expire, parent, names, limiter=self._limiter, abandon_on_cancel=True
            )
        except OSError as error:
            _LOG.warning("expire_failed", ino=parent, error=str(error))
            await trio.sleep_forever()  # until they are over by themselves

    def _pause(self, parent: int, now: float) -> None:
        until, pause_s = self._pauses.pop(parent, (0.0, 0.0))
        again = pause_s and now - until < 4 * pause_s
        pause_s = min(2 * pause_s, PAUSE_MAX_S) if again else PAUSE_S
        self._pauses[parent] = now + pause_s, pause_s
        if len(self._pauses) > PAUSES_MAX:
            del self._pauses[next(iter(self._pauses))]

    def _drop(self, parent: int, given: dict[bytes, float]) -> None:
        """Forget names, unless they were given again."""
        names = self._given.get(parent)
        if names is None:
            return
        for name, until in given.items():
            if names.get(name) == until:
                del names[name]
                self._count -= 1
        if not names:
            del self._given[parent]

    def _sweep(self, now: float) -> None:
        for parent in list(self._given):
            over = {n: u for n, u in self._given[parent].items() if u <= now}
            self._drop(parent, over)
            raced = self._raced.get(parent, {})
            if not any(at + RACE_S > now for at, _ in raced.values()):
                self._raced.pop(parent, None)
