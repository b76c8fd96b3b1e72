"""A storage node's access to real S3 services."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

import trio

from cfs.fs.bucket.port import Account, Bucket

THREADS = 48

_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")


class SystemBuckets:
    """Implements `cfs.fs.store.tier.link.Buckets`."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(THREADS)

    def open(self, bucket: str, prefix: str, account: Account) -> Bucket:
        """Return a client with few retries, because readers and jobs have their own."""
        from cfs.fs.bucket.client import Retries, S3Bucket  # noqa: PLC0415 - 5 MB, rarely needed

        retries = Retries(attempts=5, total_s=10.0, request_s=30.0)
        return S3Bucket(bucket, prefix, account, retries=retries)

    async def run(self, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        """Run a request in a thread. Cancellation does not wait for a stalled bucket."""
        return await trio.to_thread.run_sync(
            function, *args, abandon_on_cancel=True, limiter=self._limiter
        )
