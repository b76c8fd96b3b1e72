"""The interfaces that a client needs from its host process.

The implementations are in `cfs.net`, `cfs.fs.membership` and `cfs.fs.data`; tests supply their own.
Each protocol lists only the methods that the client calls.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Protocol

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.meta import Extent, Held
from cfs.core.api.session import LossReport
from cfs.fs.client.leases.in_flight import MutationObserver
from cfs.fs.data.disk_cache import DiskCache
from cfs.fs.data.native_reader import Fetch
from cfs.fs.data.source import Feed, Run


class MapView(Protocol):
    """The newest cluster map this process has seen."""

    @property
    def map(self) -> ClusterMap:
        """The current cluster map."""
        ...

    async def refresh(self) -> None:
        """Fetch a newer cluster map. Raises Unavailable."""
        ...


class Uploads(Protocol):
    """The interface for writing file data durably to the storage nodes.

    `cfs.fs.data.uploader.Uploader` implements it.
    """

    def has_key(self, volume: int) -> bool:
        """Return whether data of a volume can be encrypted."""
        ...

    async def fetch_key(self, volume: int) -> None:
        """Fetch the key of a new volume. Raises ESTALE."""
        ...

    async def write(
        self,
        runs: Sequence[Run],
        *,
        avoid: Collection[bytes] = (),
        storage_class: str = "",
        volume: int = 0,
    ) -> list[list[Extent]]:
        """Store byte ranges durably and return one list of extents per range. Raises NoSpace."""
        ...

    async def stream(
        self, feed: Feed, *, avoid: Collection[bytes] = (), storage_class: str = "", volume: int = 0
    ) -> None:
        """Upload a stream of file data, reporting its extents as they become durable.

        Raises NoSpace.
        """
        ...

    def inline(self, offset: int, data: Any, volume: int = 0) -> Extent:
        """Encrypt a small amount of data into an extent embedded in metadata."""
        ...

    def sent_bytes(self) -> int:
        """Return the size of all chunks stored so far, after deduplication and compression."""
        ...

    def progress(self) -> dict[str, bool]:
        """Return the storage classes with data in flight; False if only this process is cut off."""
        ...

    def spare(self, nodes: Iterable[int]) -> None:
        """Avoid writing to these nodes unless there is no alternative."""
        ...

    def forget(self, segments: Iterable[bytes]) -> None:
        """Stop deduplicating against segments that garbage collection is about to delete."""
        ...


class Fetches(Protocol):
    """Reads file data given its extents."""

    @property
    def disk(self) -> DiskCache | None:
        """The process's disk cache, if it has one."""
        ...

    @property
    def cache_bytes_max(self) -> int:
        """The size limit of the chunk cache."""
        ...

    async def read(self, extents: Sequence[Extent], offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`, covered by `extents`. Raises Corrupt, Unavailable."""
        ...

    def cached(self, extents: Sequence[Extent], offset: int, length: int) -> bytes | None:
        """Return a file range's data if all of it is cached, else None."""
        ...

    def is_cold(self, extents: Sequence[Extent]) -> bool:
        """Return whether all extents are chunks that are neither cached nor being fetched."""
        ...

    def start_read(self, extents: Sequence[Extent], offset: int, into: memoryview) -> Fetch | None:
        """Start to fill a buffer from `offset` on, past the cache; None if `read` must do it."""
        ...

    async def prefetch(self, extents: Sequence[Extent]) -> None:
        """Prefetch the chunks of these extents into the cache."""
        ...

    async def warm_up(self, extents: Sequence[Extent]) -> tuple[int, int]:
        """Load the extents' chunks into the disk cache; return the bytes fetched and found."""
        ...


class Kernel(Protocol):
    """The interface for invalidating a mount's kernel cache before a lease is released."""

    async def invalidate(self, ino: int) -> None:
        """Drop the kernel's cached attributes and data of `ino`."""
        ...

    async def drop_attributes(self, inos: Sequence[int]) -> None:
        """Drop the kernel's cached attributes of the inodes, without waiting on other requests."""
        ...

    async def let_go(self, inos: Sequence[int]) -> None:
        """Invalidate the kernel's cache of inodes that are not open."""
        ...


class Holder(MutationObserver, Protocol):
    """The interface through which a client's metadata session reports lease changes to caches."""

    def held(self, shard: int) -> list[Held]:
        """List the leases held in a metadata shard."""
        ...

    def reasserted(self, held: Iterable[Held], token: int) -> None:
        """Record that a shard has accepted the leases that the request `token` reasserted."""
        ...

    def lost(self, shard: int, inos: Collection[int]) -> None:
        """Drop the cached state of inodes whose leases were lost; open files stay open."""
        ...

    def revoked(self, shard: int, unanswered: Sequence[Any]) -> None:
        """Drop the state cached under a shard's READ leases, which a leader has revoked.

        `unanswered` are the operations that may have taken effect before that.
        """
        ...

    def locks_revoked(self, shard: int, inos: Collection[int]) -> None:
        """Drop the locks on files for which other clients have asked."""
        ...

    def unpinned(self) -> tuple[int, ...] | None:
        """Return `meta.Renew.unpinned`."""
        ...

    def upload_report(self) -> dict[str, bool]:
        """Return `meta.Renew.uploads`."""
        ...

    def expired(self, shard: int) -> None:
        """Drop all state cached from a metadata shard after the client's session there expired.

        Open files must be registered again.
        """
        ...

    async def reopened(self, shard: int) -> None:
        """Register open files with a metadata shard again after an expired session is reopened."""
        ...

    def loss_report(self) -> LossReport | None:
        """Return the summary of recently lost changes and locks."""
        ...

    def abandoned(self, op: Any) -> None:
        """Invalidate state changed by an operation whose caller stopped waiting for the reply."""
        ...
