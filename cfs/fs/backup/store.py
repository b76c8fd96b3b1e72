"""The layout of a backup repository, and access to its objects from trio.

    backup-owner            the id of the only cluster that may write here, in hexadecimal
    backups/NUMBER          the manifest of a backup; see `manifest`, and `marks` for suffixes
    progress/NUMBER-STEP    a checkpoint of an unfinished backup, in the same format
    trees/XX/ID             metadata; see `tree`
    packs/XX/ID             file data; see `packs`

An id is the number of the backup that wrote the object (u32, big endian) and 12 random bytes, and
XX is its last byte. No object is ever overwritten, so a bucket may be under Object Lock.
"""

from __future__ import annotations

import itertools
import math
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol, TypeVar

import trio

from cfs.core.errors import Corrupt, NotFound, Refused, Unavailable
from cfs.fs.bucket.port import PAGE_MAX, Listed, Verify
from cfs.net.tasks import open_tasks

OWNER = "backup-owner"
BACKUPS, PROGRESS, TREES, PACKS = "backups", "progress", "trees", "packs"
REQUESTS_MAX = 8
"""The number of concurrent requests, which hide an object store's latency."""
STALL_S = 300.0
"""How long a directory may complete no request at all. A bucket has its own timeouts."""

_T = TypeVar("_T")
_R = TypeVar("_R")
_OBJECT_NAME = re.compile(r"\w+/[0-9a-f]{2}/([0-9a-f]{32})(\.\d+\.new|\.damaged)?")

Meter = Callable[[int], Awaitable[None]]
"""Counts transferred bytes, and waits for the rate limit."""


class Damaged(Corrupt):
    """An object of a backup repository is missing or corrupt. The detail `name` names it."""


class Objects(Protocol):
    """Named objects with blocking access, as in `cfs.fs.bucket.port.Bucket`."""

    location: str

    def put(self, name: str, data: bytes) -> None: ...
    def create(self, name: str, data: bytes) -> bytes: ...
    def get(self, name: str, verify: Verify | None = None) -> bytes: ...
    def get_range(
        self, name: str, offset: int, length: int, verify: Verify | None = None
    ) -> bytes: ...
    def size(self, name: str) -> int | None: ...
    def list_all(self, folder: str) -> Iterator[Listed]: ...
    def delete(self, names: Sequence[str]) -> None: ...


class WithoutTimeouts:
    """The base of `Objects` whose calls can block forever, as on a share whose server is gone."""


class Store:
    """A backup repository. Calls raise Unavailable or Refused if its storage fails."""

    def __init__(self, objects: Objects, meter: Meter | None = None) -> None:
        self.location = objects.location
        self.written_bytes = 0
        self._objects = objects
        self._meter = meter
        # A stalled bucket must not occupy the threads that a node needs for its disks.
        self._threads = trio.CapacityLimiter(REQUESTS_MAX)
        self._stall_s = STALL_S if isinstance(objects, WithoutTimeouts) else math.inf
        self._waiting: set[trio.CancelScope] = set()

    async def claim(self, cluster_id: bytes) -> None:
        """Create the repository unless it exists. Raises Refused if another cluster owns it."""
        if not await self.create(OWNER, cluster_id.hex().encode()):
            await self.check_owner(cluster_id)

    async def check_owner(self, cluster_id: bytes) -> None:
        """Raise Refused unless the repository exists and belongs to this cluster."""
        try:
            await self._run(self._objects.get, OWNER, cluster_id.hex().encode().__eq__)
        except NotFound:
            raise Refused(
                f"{self.location} holds no backups; a directory must be mounted on every "
                "metadata node"
            ) from None
        except Corrupt:
            raise Refused(
                f"{self.location} holds the backups of another cluster: choose another prefix or "
                "directory"
            ) from None

    async def put(self, name: str, data: bytes) -> None:
        """Write an object durably."""
        await self._spend(len(data))
        await self._run(self._objects.put, name, data)
        self.written_bytes += len(data)

    async def create(self, name: str, data: bytes) -> bool:
        """Write an object unless it exists; return whether it now has these contents."""
        if await self._run(self._objects.create, name, data) == data:
            return True
        return await self._run(self._objects.get, name) == data  # the first read may be garbled

    async def read(
        self, name: str, decode: Callable[[bytes], _T], span: tuple[int, int] | None = None
    ) -> _T:
        """Read and decode an object, or the range `(offset, length)` of it. Raises Damaged.

        `decode` runs in a thread. If it raises Corrupt, the download is repeated.
        """
        decoded: list[_T] = []

        def verify(data: bytes) -> bool:
            try:
                decoded.append(decode(data))
            except Corrupt:
                return False
            return True

        try:
            if span is None:
                await self._spend(len(await self._run(self._objects.get, name, verify)))
            else:
                await self._spend(span[1])
                await self._run(self._objects.get_range, name, *span, verify)
        except (NotFound, Corrupt) as error:
            raise Damaged(str(error), name=name) from error
        return decoded.pop()

    async def size(self, name: str) -> int | None:
        """Return an object's size in bytes, or None if it does not exist."""
        return await self._run(self._objects.size, name)

    async def pages(self, folder: str) -> AsyncIterator[list[Listed]]:
        """Yield the objects below a folder in order of name, a page at a time."""
        listing = self._objects.list_all(folder)
        while page := await self._run(lambda: list(itertools.islice(listing, PAGE_MAX))):
            yield page

    async def names(self, folder: str, pattern: str) -> list[str]:
        """Return the sorted names in a folder whose last part matches a regular expression."""
        match = re.compile(f"{folder}/{pattern}", re.ASCII).fullmatch
        return [row.name async for page in self.pages(folder) for row in page if match(row.name)]

    async def delete(self, name: str) -> bool:
        """Delete an object; return False if a lock or the bucket's policy forbids that."""
        try:
            await self._run(self._objects.delete, [name])
        except Refused:
            return await self.size(name) is None  # raises if all access is refused
        return True

    async def _spend(self, count: int) -> None:
        if self._meter is not None:
            await self._meter(count)

    async def _run(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Run a request in a thread. Each one that ends gives the others more time."""
        with trio.CancelScope(deadline=trio.current_time() + self._stall_s) as scope:
            self._waiting.add(scope)
            try:
                return await trio.to_thread.run_sync(
                    function, *arguments, limiter=self._threads, abandon_on_cancel=True
                )
            finally:
                self._waiting.remove(scope)
                for other in () if scope.cancel_called else self._waiting:
                    other.deadline = trio.current_time() + self._stall_s
        raise Unavailable(
            f"{self.location} has made no progress for {self._stall_s:.0f} s: check its disk or "
            "its server"
        )


def new_id(backup: int) -> bytes:
    """Return the id for a new object of the backup with this number."""
    return backup.to_bytes(4, "big") + os.urandom(12)


def backup_of(object_id: bytes) -> int:
    """Return the number of the backup that wrote an object."""
    return int.from_bytes(object_id[:4], "big")


def name_of(folder: str, object_id: bytes) -> str:
    """Return the name of a pack or tree node."""
    return f"{folder}/{object_id[-1]:02x}/{object_id.hex()}"


def id_of(name: str) -> bytes | None:
    """Return the id in the name of an object, its mark or its temporary file; else None."""
    match = _OBJECT_NAME.fullmatch(name)
    return bytes.fromhex(match[1]) if match else None


async def gather(
    function: Callable[[_T], Awaitable[_R]], items: Iterable[_T], at_once: int = REQUESTS_MAX
) -> list[_R]:
    """Map a function over items concurrently. The first error cancels the remaining calls."""
    work = list(items)
    if len(work) == 1:
        return [await function(work[0])]
    queue = enumerate(work)
    results: dict[int, _R] = {}

    async def worker() -> None:
        for position, item in queue:
            results[position] = await function(item)

    async with open_tasks() as tasks:
        for _ in range(min(at_once, len(work))):
            tasks.start_soon(worker)
    return [results[position] for position in range(len(work))]
