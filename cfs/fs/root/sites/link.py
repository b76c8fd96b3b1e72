"""The interface of the connection to the other site; `cfs.fs.node.site_link` implements it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.methods import Method, ReplyT, RequestT
from cfs.core.kv import Reader
from cfs.fs.client.files import Files
from cfs.fs.data import segment_reader
from cfs.fs.root.runtime.replica import RootReplica


class Incoming(Protocol):
    """A stream of metadata that is being replicated from the remote site.

    See `cfs.fs.meta.state.recovery_point`.
    """

    @property
    def whole(self) -> bool:
        """Whether the stream is a full export rather than an incremental one."""
        ...

    async def next(self) -> bytes | None:
        """Return the next block of the remote site's metadata stream, or None at its end.

        A stream has at least one piece.

        Raises CfsError. After a Retryable error the call can be repeated without losing records.
        """
        ...

    async def keep_open(self) -> None:
        """Send a keepalive for the stream to the other site. Raises CfsError."""
        ...


class Link(Protocol):
    """An authenticated connection to the remote site's cluster, for replication.

    This site acts as one of its members, with the role `site`.
    """

    @property
    def map(self) -> ClusterMap:
        """The other site's cluster map."""
        ...

    @property
    def fragments(self) -> segment_reader.Reader:
        """The reader of the other site's segments."""
        ...

    async def call(
        self, method: Method[RequestT, ReplyT], request: RequestT, *, timeout_s: float = 15.0
    ) -> ReplyT:
        """Call the other site's root Raft leader. Raises CfsError."""
        ...

    async def client(self, nursery: trio.Nursery) -> Files:
        """Return a read-only client of the other site, which lives as long as the nursery."""
        ...

    async def export(self, group: int, mark: int, since: int, after: bytes = b"") -> Incoming:
        """Start streaming a Raft group's metadata changes between two recovery points.

        The stream has the records at `mark` that have changed since `since`, and all those beyond
        the key `after`, if it is given.

        Raises NotFound if the mark has been discarded.
        """
        ...


Connect = Callable[[], AbstractAsyncContextManager[Link]]
"""Opens a link to the other site. Raises NotFound if none is configured."""


class Links(Protocol):
    """Manages a root Raft leader's credentials for, and connections to, the other site."""

    async def enrol(self, replica: RootReplica, token: str) -> None:
        """Obtain credentials from the remote site, and store them in the root Raft group."""
        ...

    def known(self, state: Reader) -> bool:
        """Return whether credentials for another site are stored."""
        ...

    async def forget(self, replica: RootReplica) -> None:
        """Delete the credentials for the other site."""
        ...

    def connect(self, replica: RootReplica) -> AbstractAsyncContextManager[Link]:
        """Connect to the other site."""
        ...
