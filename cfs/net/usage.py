"""Request counts, bytes and latency of this process over the last few seconds.

Totals since startup are kept by method only.

There are two windows of `WINDOW_S`, the current and the previous. In each, a dimension (`method`,
`client`, `user`, `directory`) has at most `KEYS_MAX` keys, and further keys count as "others". The
cost is about two microseconds per request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any

import trio

from cfs.core.api.insight import GetUsage, UsageReply, UsageRow
from cfs.core.api.methods import NODE_USAGE, RAFT_MESSAGES
from cfs.core.api.root import RequestTotals
from cfs.core.errors import CfsError, Corrupt, Malformed, Unavailable
from cfs.net.handlers import Context, Handler, handles
from cfs.net.histogram import Histogram

WINDOW_S = 5.0
KEYS_MAX = 256
OTHERS = "others"
WATCHED = (
    "store.put",
    "store.get",
    "store.find",
    "meta.mutate",
    "meta.lookup",
    "meta.getattr",
    "meta.readdir",
    "meta.layout",
    "meta.journal",
)
"""The methods that programs wait for, whose totals go into heartbeats."""
_FAULTS = (CfsError, Corrupt, Malformed, Unavailable)
"""The exact error classes that count as failures. The others are results or redirections."""

_Counts = dict[tuple[str, str], list[float]]


class Usage:
    """The request statistics of one process."""

    def __init__(self) -> None:
        self._current: _Counts = {}
        self._previous: _Counts = {}
        self._sizes: dict[str, int] = {}
        self._began = -WINDOW_S
        self.answered: dict[str, Histogram] = {}
        """Latency histograms by method."""
        self.requests = 0
        """The number of requests that have arrived, without Raft messages."""
        self.received_bytes = 0
        self.sent_bytes = 0
        self._raised: Counter[str] = Counter()
        """Requests that raised an error without waiting, which `answered` omits."""
        self._failed: Counter[str] = Counter()

    def totals(self) -> dict[str, RequestTotals]:
        """Return the totals of the `WATCHED` methods that this process has served."""
        return {
            name: RequestTotals(count=count, failed=self._failed[name], seconds=latency.sum_s)
            for name in WATCHED
            if (latency := self.answered.get(name))
            and (count := sum(latency.counts) + self._raised[name])
        }

    def wrap(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Wrap RPC handlers to collect statistics, and add `node.usage`, which reports them."""
        counted = {name: self.counted(name, handler) for name, handler in handlers.items()}
        return {**counted, **handles(NODE_USAGE, self._report)}

    def add_served(
        self, name: str, client: str, counts: Sequence[int], seconds: float, sent: int
    ) -> None:
        """Count requests that the native engine served; `counts` is their latency histogram."""
        self._advance(trio.current_time())
        self.answered[name].add(counts, seconds)
        self.sent_bytes += sent
        self._add("method", name, 0, sent, seconds, sum(counts))
        self._add("client", client, 0, sent, seconds, sum(counts))

    def _advance(self, now: float) -> None:
        if now - self._began >= WINDOW_S:
            fresh = now - self._began < 2 * WINDOW_S
            self._previous = self._current if fresh else {}
            self._current, self._sizes, self._began = {}, {}, now

    def counted(self, name: str, handler: Handler) -> Handler:
        """Wrap the handler of one method to collect its statistics."""
        self.answered.setdefault(name, Histogram())
        is_request = name != RAFT_MESSAGES

        def counted(context: Context, request: Any, payload: Any) -> Any:
            self.requests += is_request
            began = trio.current_time()
            try:
                answer = handler(context, request, payload)
            except CfsError as error:
                self._raised[name] += 1
                self._failed[name] += type(error) in _FAULTS
                raise
            if hasattr(answer, "__await__"):
                return self._timed(name, context, request, payload, answer, began)
            self._record(name, context, request, payload, answer, began)
            return answer

        return counted

    async def _timed(
        self,
        name: str,
        context: Context,
        request: Any,
        payload: Any,
        answer: Awaitable[Any],
        began: float,
    ) -> Any:
        result = None
        try:
            result = await answer
        except CfsError as error:
            self._failed[name] += type(error) in _FAULTS
            raise
        finally:
            self._record(name, context, request, payload, result, began)
        return result

    def _record(
        self, name: str, context: Context, request: Any, payload: Any, answer: Any, began: float
    ) -> None:
        now = trio.current_time()
        self._advance(now)
        elapsed_s = now - began
        received = len(payload) if payload else 0
        sent = len(answer[1]) if isinstance(answer, tuple) else 0
        self.answered[name].observe(elapsed_s)
        self.received_bytes += received
        self.sent_bytes += sent
        self._add("method", name, received, sent, elapsed_s)
        peer = getattr(context, "peer", None)
        if peer is not None:
            self._add("client", peer.name, received, sent, elapsed_s)
        if not (operations := _operations(request)):
            return
        for dimension, key_of in (("user", _user), ("directory", _directory)):
            keys: dict[str, int] = {}
            for key in filter(None, map(key_of, operations)):
                keys[key] = keys.get(key, 0) + 1
            for key, count in keys.items():
                part = count / len(operations)
                self._add(dimension, key, part * received, part * sent, part * elapsed_s, count)

    def _add(
        self,
        dimension: str,
        key: str,
        received: float,
        sent: float,
        elapsed_s: float,
        count: int = 1,
    ) -> None:
        counts = self._current.get((dimension, key))
        if counts is None:
            size = self._sizes.get(dimension, 0)
            if size >= KEYS_MAX:
                key = OTHERS
            self._sizes[dimension] = size + 1
            counts = self._current.setdefault((dimension, key), [0, 0, 0, 0.0])
        counts[0] += count
        counts[1] += received
        counts[2] += sent
        counts[3] += elapsed_s

    def _report(self, _context: Context, _request: GetUsage, _payload: Any) -> UsageReply:
        now = trio.current_time()
        windows = [(self._current, self._began)] if now - self._began < 2 * WINDOW_S else []
        covered = min(now - self._began, WINDOW_S) if windows else WINDOW_S
        if windows and self._previous and now - self._began < WINDOW_S:
            windows.append((self._previous, self._began - WINDOW_S))
            covered += WINDOW_S
        rows: _Counts = {}
        for counts, _ in windows:
            for key, values in counts.items():
                sums = rows.setdefault(key, [0, 0, 0, 0.0])
                for at, value in enumerate(values):
                    sums[at] += value
        return UsageReply(
            window_s=max(covered, 0.1),
            rows=tuple(
                UsageRow(
                    dimension=d,
                    key=k,
                    count=int(v[0]),
                    bytes_in=int(v[1]),
                    bytes_out=int(v[2]),
                    seconds=v[3],
                )
                for (d, k), v in rows.items()
            ),
        )


def _operations(request: Any) -> Sequence[Any]:
    """Return the metadata shard operations in a request, which may be the request itself."""
    if not hasattr(request, "shard"):
        return ()
    return request.ops if hasattr(request, "ops") else (request,)


def _user(operation: Any) -> str:
    """Return an operation's uid as text; an operation whose caller is None counts as root."""
    if not hasattr(operation, "caller"):
        return ""
    return str(operation.caller.uid if operation.caller is not None else 0)


def _directory(operation: Any) -> str:
    """Return the number of the directory or inode that an operation targets, as text."""
    ino = getattr(operation, "parent", 0) or getattr(operation, "ino", 0)
    return str(ino) if ino else ""
