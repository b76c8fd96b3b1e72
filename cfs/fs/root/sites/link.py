"""The way to the other site, as this package sees it; `cfs.fs.node.site_link` makes one."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.kv import Reader
from cfs.fs.client.files import Files
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.segments import relocator


class Incoming(Protocol):
    """Records on their way; see `cfs.fs.meta.state.moment`."""

    @property
    def whole(self) -> bool:
        """Tell whether that is all the group held."""
        ...

    async def next(self) -> bytes | None:
        """Give the next piece, at least one; None: that was all.

        Raises the error tree; what raises Retryable may be asked again, and nothing is missing.
        """
        ...

    async def keep_open(self) -> None:
        """Tell the other site that the stream is still wanted. Raises the error tree."""
        ...


class Link(Protocol):
    """A connection to the other site, as one of its members with the role `site`."""

    @property
    def map(self) -> ClusterMap:
        """Its cluster map."""
        ...

    @property
    def fragments(self) -> relocator.Reader:
        """Reads its segments."""
        ...

    async def ask(self, method: str, request: Any, *, timeout_s: float = 15.0) -> Any:
        """Ask its root leader. Raises the error tree."""
        ...

    async def client(self, nursery: trio.Nursery) -> Files:
        """Give a client of it that reads, for as long as the nursery is there."""
        ...

    async def export(self, group: int, mark: int, since: int) -> Incoming:
        """Begin to read what a group held at a mark, as far as it changed since an earlier one.

        Raises NotFound when the mark was forgotten.
        """
        ...


Connect = Callable[[], AbstractAsyncContextManager[Link]]
"""Raises NotFound when nobody told this site of another."""


class Links(Protocol):
    """Makes links for a root leader."""

    async def enrol(self, replica: RootReplica, token: str) -> None:
        """Become a member of the other site, and have the root group keep the way there."""
        ...

    def known(self, state: Reader) -> bool:
        """Tell whether there is a way to another site."""
        ...

    async def forget(self, replica: RootReplica) -> None:
        """Have no way to another site any more."""
        ...

    def connect(self, replica: RootReplica) -> AbstractAsyncContextManager[Link]:
        """Connect to it."""
        ...
