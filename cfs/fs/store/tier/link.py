"""A storage node's copy of the tier's configuration, and its connection to the bucket.

The configuration has the credentials, so it is kept only in memory. It always comes from a
linearizable read at the root leader, and therefore never goes back to an earlier state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

import trio

from cfs.core.api.meta import Empty
from cfs.core.api.methods import ROOT_TIER
from cfs.core.api.tier import Target, TierConfig, TierState
from cfs.core.errors import BucketUnavailable, CfsError, Corrupt, NotFound, Unavailable
from cfs.fs.bucket.port import Account, Bucket, parse_url
from cfs.fs.store.reporter import Leader
from cfs.net.log import LOG
from cfs.net.ports import Threads

CALL_TIMEOUT_S = 5.0
SLOW_S = 10.0
"""The duration from which a request, retries included, is reported as slow."""
ERROR_S = 60.0
"""How long a failure is reported if no request of its kind follows."""

_T = TypeVar("_T")


class Buckets(Threads, Protocol):
    """Opens buckets, and runs their blocking calls on threads that disk I/O does not use."""

    def open(self, bucket: str, prefix: str, account: Account) -> Bucket:
        """Return a client for a prefix. Blocks; raises Refused."""
        ...


class Link:
    """Runs requests on the tier's bucket, and remembers what went wrong for the status."""

    def __init__(self, leader: Leader, buckets: Buckets, level: Callable[[], int]) -> None:
        self.level = level
        """Returns the cluster's feature level."""
        self.config = TierConfig()
        self.failures = 0
        self._leader = leader
        self._buckets = buckets
        self._refreshing = trio.Lock()
        self._opened: tuple[Target, Bucket] | None = None
        self._errors: dict[str, tuple[float, str]] = {}

    @property
    def error(self) -> str:
        """The latest unresolved failure of the bucket, or ""."""
        at, message = max(self._errors.values(), default=(0.0, ""))
        return message if message and trio.current_time() < at + ERROR_S else ""

    async def require(self, revision: int) -> TierConfig:
        """Return the configuration of a revision. Raises Unavailable if it is not current."""
        await self._refresh_unless(lambda config: config.revision == revision)
        if self.config.revision != revision:
            raise Unavailable("the tier's configuration has changed: trying again")
        return self.config

    async def state_of(self, tier_id: bytes) -> TierState:
        """Return the state of the tier that a stub refers to. Raises Unavailable."""
        await self._refresh_unless(lambda config: config.tier_id == tier_id)
        return self.config.state if self.config.tier_id == tier_id else TierState.NONE

    async def run(self, kind: str, target: Target, request: Callable[[Bucket], _T]) -> _T:
        """Run a request and record its outcome. Raises NotFound, Corrupt, BucketUnavailable.

        A failure is reported until a request of the same `kind` succeeds.
        """
        began = trio.current_time()
        try:
            result = await self.attempt(target, request)
        except NotFound:
            raise
        except CfsError as error:
            self.failures += 1
            self._report(kind, str(error))
            if isinstance(error, Corrupt):
                raise
            raise BucketUnavailable(str(error)) from None
        except trio.Cancelled:
            self._report_if_slow(kind, began)
            raise
        if not self._report_if_slow(kind, began):
            self._errors.pop(kind, None)
        return result

    async def attempt(self, target: Target, request: Callable[[Bucket], _T]) -> _T:
        """Run a request without recording its outcome, and raise the bucket's own errors."""
        if self._opened is None or self._opened[0] != target:
            name, prefix = parse_url(target.url)
            bucket = await self._buckets.run(self._buckets.open, name, prefix, _account(target))
            self._opened = target, bucket
        return await self._buckets.run(request, self._opened[1])

    async def _refresh_unless(self, suffices: Callable[[TierConfig], bool]) -> None:
        if suffices(self.config):
            return
        async with self._refreshing:
            if suffices(self.config):
                return
            try:
                config = await self._leader.call(ROOT_TIER, Empty(), timeout_s=CALL_TIMEOUT_S)
            except CfsError as error:
                raise BucketUnavailable(f"the tier's configuration is unknown: {error}") from error
            if config.target != self.config.target:
                self._errors.clear()
            self.config = config

    def _report_if_slow(self, kind: str, began: float) -> bool:
        slow = trio.current_time() - began >= SLOW_S
        if slow:
            self._report(kind, f"{self.config.target.url} is slow: a {kind} took over {SLOW_S:g} s")
        return slow

    def _report(self, kind: str, message: str) -> None:
        if not self.error:
            LOG.warning("tier_request_failed", request=kind, error=message)
        self._errors[kind] = trio.current_time(), message


def _account(target: Target) -> Account:
    credentials = target.credentials
    return Account(
        endpoint=target.endpoint,
        region=target.region,
        ca_certificate=target.ca_certificate,
        key_id=credentials.key_id,
        secret=credentials.secret,
        token=credentials.token,
        metadata_endpoint=credentials.metadata_endpoint,
    )
