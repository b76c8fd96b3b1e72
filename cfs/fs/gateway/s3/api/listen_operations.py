"""MinIO's `ListenBucketNotification`: a response that has a line for each change in a bucket.

A listener needs the right to list, and is authorized again for every page of events. The gateway
holds one page; the rest waits in the shards. A stream never ends in an orderly way, because clients
would reconnect without reporting that they have missed events.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio
from msgspec.structs import replace

from cfs.core.api.methods import ROOT_LISTEN
from cfs.core.api.notifications import Listen, Rule
from cfs.core.api.object_events import ObjectEvent
from cfs.core.errors import CfsError, Malformed, Unavailable, suppress_errno
from cfs.core.meta import access
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.notification_operations import Notifier
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.signature import parse_query
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.metadata import listed_metadata, read_metadata
from cfs.fs.gateway.s3.objects.tree import Route, Tree
from cfs.fs.gateway.s3.objects.walk import LIST
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request
from cfs.fs.notifications import records, rules
from cfs.net.http.message import Pieces, Response
from cfs.net.ports import Entropy

END_S = 1.0
"""How long a stream that ends tries to tell the leader. Otherwise it expires there."""
_HEADERS = {
    "content-type": "text/event-stream",
    "cache-control": "no-cache",
    "x-accel-buffering": "no",  # for nginx
}
_BY_DEFAULT = frozenset({"s3:ObjectAccessed:*", "s3:BucketCreated:*", "s3:BucketRemoved:*"})
"""Events that never occur in a stream, but that `mc` and minio-py ask for beside the others."""

Renew = Callable[[S3Request], Awaitable[S3Request]]
"""Returns a request as if it arrived now. Raises S3Error if its credentials have ended."""


class ListenOperations:
    """The handler of the streams of events."""

    def __init__(
        self,
        buckets: BucketOperations,
        tree: Tree,
        notifier: Notifier,
        renew: Renew,
        entropy: Entropy,
    ) -> None:
        self._buckets = buckets
        self._tree = tree
        self._notifier = notifier
        self._renew = renew
        self._entropy = entropy
        self._is_stopping = False

    def stop(self) -> None:
        """End all streams soon, so that a gateway that stops need not wait for them."""
        self._is_stopping = True

    async def listen(self, request: S3Request) -> Response:
        """Handle `ListenBucketNotification`; the response starts once changes are recorded."""
        if request.user is None:
            raise S3Error("AccessDenied", "anonymous users cannot listen; sign the request")
        rule, ping_s = _rule(request), request.number("ping", 0, 1 << 31)
        self._notifier.require(request)
        bucket = await self._buckets.open(request)
        route = await self._tree.route(bucket, rule.prefix.encode() or b"\0")
        if route.is_complete:
            access.check(route.guard, bucket.principal.caller, LIST)
        stream = Listen(
            stream=self._entropy.random_bytes(16).hex(),
            volume=request.access.volume,
            tree=bucket.ino,
            uid=request.user.uid,
        )
        await self._notifier.call(ROOT_LISTEN, stream)
        return Response(headers=_HEADERS, body=self._lines(request, rule, ping_s, stream))

    async def _lines(self, request: S3Request, rule: Rule, ping_s: int, stream: Listen) -> Pieces:
        """Yield the events, and when idle a ping if asked for, or else a space, as MinIO does."""
        received, sent_at = 0, trio.current_time()
        try:
            while not self._is_stopping:
                heard = await self._notifier.call(ROOT_LISTEN, replace(stream, received=received))
                received = heard.number
                bucket = await self._buckets.open(await self._renew(request))
                if bucket.ino != stream.tree:
                    raise S3Error("NoSuchBucket", f"bucket {bucket.name} was replaced")
                lines = [await self._line(request, bucket, rule, one) for one in heard.events]
                if any(lines) or trio.current_time() >= sent_at + ping_s:
                    yield b"".join(lines) or (records.PING if ping_s else b" ")
                    sent_at = trio.current_time()
            raise Unavailable("the gateway is stopping")
        finally:
            with trio.move_on_after(END_S, shield=True), suppress(CfsError):
                await self._notifier.call(ROOT_LISTEN, replace(stream, received=0, ends=True))

    async def _line(
        self, request: S3Request, bucket: Admitted, rule: Rule, event: ObjectEvent
    ) -> bytes:
        """Return the line for an event; empty unless the listener asks for it and may see it."""
        if (found := rules.match([rule], event)) is not None:
            with suppress_errno(errno.EACCES, errno.ENOENT):
                if (shown := await self._as_listed(bucket, rule.prefix, event)) is not None:
                    name = request.access.name
                    return records.for_stream(name, bucket.name, found._replace(event=shown))
        return b""

    async def _as_listed(
        self, bucket: Admitted, prefix: str, event: ObjectEvent
    ) -> ObjectEvent | None:
        """Return as much of an event as a listing of the prefix would show. Raises EACCES.

        If the file's directory is no longer on the key's path, the permissions on that path say
        nothing about the file, so only its owner learns of the event.
        """
        caller = bucket.principal.caller
        if caller is None and bucket.guest is None:
            return event
        if len(event.key) > keys.KEY_BYTES_MAX:
            return None
        route = await self._tree.route(bucket, event.key)
        listed = route.directories[prefix.count("/") :] or route.directories[-1:]
        for who, directories in ((caller, listed), (bucket.guest, route.directories[1:])):
            if who is not None and not all(access.permits(one, who, LIST) for one in directories):
                return None
        reader = bucket.guest or caller
        assert reader is not None
        if reader.uid == event.uid:
            return event
        if not await self._was_held_on(bucket, route, event.parent):
            return None
        file = await self._tree.lookup(bucket, event.key)
        if file is None:
            is_known = route.is_complete or not keys.is_part(route.parts[len(route.dentries)])
            return replace(event, etag="") if is_known else None
        metadata = await read_metadata(self._tree.files, file.attr)
        is_listed = listed_metadata(file.attr, metadata, caller).etag == event.etag
        return event if is_listed else replace(event, etag="")

    async def _was_held_on(self, bucket: Admitted, route: Route, parent: int) -> bool:
        """Return whether a file's directory ends a route, or is hidden on it. Raises ENOENT."""
        if len(route.parts) == 1 or (route.is_complete and parent == route.guard.ino):
            return True  # a key without a slash belongs to the bucket, even if it was hidden
        areas = {area.attr.ino async for area, _ in self._tree.areas.on(bucket, route)}
        passed = {directory.ino for directory in route.directories}
        while areas and parent and parent not in areas and parent not in passed:
            passed.add(parent)  # concurrent renames could show a cycle
            parent = (await self._tree.files.getattr(parent)).parent
        return parent in areas


def _rule(request: S3Request) -> Rule:
    """Return the events and filters that a request asks for. Raises InvalidArgument."""
    query = parse_query(request.http.query)
    names = {value for name, value in query if name == "events"}
    rule = Rule(
        target="listener",
        events=tuple(names - _BY_DEFAULT or names),
        prefix=request.query.get("prefix", ""),
        suffix=request.query.get("suffix", ""),
    )
    for once in ("prefix", "suffix"):
        if sum(name == once for name, _ in query) > 1:
            raise S3Error("InvalidArgument", f"a stream takes one {once}; open one for each")
    try:
        rules.check([rule])
    except Malformed as error:
        raise S3Error("InvalidArgument", str(error)) from None
    return rule
