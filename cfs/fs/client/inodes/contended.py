"""Lets a gateway's requests use a directory without a lease while other clients keep changing it.

Such a lease is recalled before it has paid, and a request reads the directory many times. So a
request names its path in advance (`along`), and one lookup returns the directory's *state*: its
attributes, its extended attributes, and its entries for the names on the path.

A state was true at some moment of its request, and serves only that request. It ends when the
request's task waits for anything but a further state. So no state outlasts a change by the request,
a lock, a request body or the failure that causes a retry. The shard checks every change itself.
"""

from __future__ import annotations

import math
import types
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

import trio

from cfs.core import levels
from cfs.core.api.meta import Attr, DirectoryEntry, Lease
from cfs.fs.client.inodes.inode import Inodes
from cfs.net.caches import cache_limit

TRIAL_REQUESTS = 16
"""The requests that a READ lease must serve after a recall, before a delegation is asked for."""
UNLEASED_REQUESTS = 256
"""The requests that ask for no lease after a failed trial, or the recall of a delegation."""
UNCHANGED_WEIGHT = 16
"""How many of those a request counts for if it finds the directory as the previous one did."""
CONTENDED_MAX = cache_limit(16_384)
"""The most directories that count as contended; as many as a client caches."""

_T = TypeVar("_T")


class DirectoryState(NamedTuple):
    """A directory as one reply has shown it."""

    attr: Attr
    xattrs: dict[bytes, bytes] | None
    """None if they are unknown."""
    entries: dict[bytes, DirectoryEntry | None]
    """The names that were asked for; None for an absent one."""


@dataclass(slots=True)
class _Contention:
    requests: int
    """For how many more requests the directory counts as contended."""
    version: int = -1


class _Request:
    __slots__ = ("is_reading", "names", "passed", "states")

    def __init__(self, names: Callable[[], Sequence[bytes]]) -> None:
        self.names = names
        self.states: dict[int, DirectoryState] = {}
        self.passed: set[int] = set()
        self.is_reading = False


class ContendedDirectories:
    """Selects the contended directories, and holds their states for the request that is running."""

    def __init__(self, inodes: Inodes, level: Callable[[], int]) -> None:
        self.lost_at = -math.inf
        """When another client's use has last ended or prevented the lease on a directory."""
        self._inodes = inodes
        self._level = level
        self._contended: OrderedDict[int, _Contention] = OrderedDict()
        self._request: _Request | None = None

    async def along(
        self, names: Callable[[], Sequence[bytes]], work: Coroutine[Any, Any, _T]
    ) -> _T:
        """Run a request. `names` returns those that it may look up, that of its file first."""
        request = _Request(names)
        try:
            return await self._steps(request, work)
        finally:
            for ino in request.passed:
                if (contention := self._contended.get(ino)) is not None:
                    contention.requests -= 1
                    if not contention.requests:
                        del self._contended[ino]

    @types.coroutine
    def _steps(self, request: _Request, work: Coroutine[Any, Any, _T]) -> Generator[Any, Any, _T]:
        """Await `work`, but see each of its waits. Trio resumes a task only with `send`."""
        outcome = None
        with closing(work):
            while True:
                outer, self._request = self._request, request
                try:
                    wait = work.send(outcome)
                except StopIteration as stop:
                    result: _T = stop.value
                    return result
                finally:
                    self._request = outer
                if not request.is_reading:
                    request.states.clear()
                outcome = yield wait

    # --- the choice of directories

    def lost(self, ino: int, *, was_delegated: bool = False) -> None:
        """Note that another client's use has ended or prevented the lease on a directory."""
        self.lost_at = trio.current_time()
        if self._level() < levels.CONTENDED_DIRECTORIES:
            return
        has_failed = self._contended.pop(ino, None) or was_delegated
        self._contended[ino] = _Contention(TRIAL_REQUESTS + UNLEASED_REQUESTS * bool(has_failed))
        if len(self._contended) > CONTENDED_MAX:
            self._contended.popitem(last=False)

    def has(self, ino: int) -> bool:
        """Return whether a request is running, and does without this directory's delegation."""
        if self._request is None or ino not in self._contended:
            return False
        self._request.passed.add(ino)
        return (inode := self._inodes.get(ino)) is None or not inode.modes & Lease.WRITE

    def declines(self, ino: int) -> bool:
        """Return whether it also does without the READ lease."""
        return self.has(ino) and self._contended[ino].requests > TRIAL_REQUESTS

    # --- the states of the running request

    def state(self, ino: int) -> DirectoryState | None:
        """Return the state of a directory, if the request has one."""
        request = self._request
        return request.states.get(ino) if request is not None and self.has(ino) else None

    def names(self) -> Sequence[bytes]:
        """Return the names to ask for."""
        return self._request.names() if self._request else ()

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Keep the states while the request waits for another, unless that fails."""
        request = self._request
        assert request is not None
        request.is_reading = True
        try:
            yield
        except BaseException:
            request.states.clear()
            raise
        finally:
            request.is_reading = False

    def keep(self, state: DirectoryState) -> None:
        """Keep a state that the request has just received, if the directory is contended."""
        ino, version = state.attr.ino, state.attr.version
        if self._request is None or not self.has(ino):
            return
        self._request.states[ino] = state
        contention = self._contended[ino]
        if contention.version == version and contention.requests > TRIAL_REQUESTS:
            contention.requests = max(TRIAL_REQUESTS, contention.requests - UNCHANGED_WEIGHT)
        contention.version = version

    def forget(self) -> None:
        """End the states, because the request's next reads must be newer than its last."""
        if self._request is not None:
            self._request.states.clear()
