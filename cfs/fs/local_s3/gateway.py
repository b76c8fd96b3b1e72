"""Sends requests to an S3 gateway in this process, for a user who is already authenticated."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import quote, urlencode

from cfs.core.api.s3 import Key
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.gateway import Gateway
from cfs.fs.gateway.s3.protocol.request import S3Request, key_of
from cfs.fs.node.process import Process
from cfs.net.http.message import Body, BytesBody, Request, Response


def root_key(volume: int) -> Key:
    """Return the identity of an administrator in a volume: root, without an access key."""
    return Key(access="", secret="", user="root", uid=0, gid=0, volume=volume)


@dataclass(frozen=True, slots=True, kw_only=True)
class Requester:
    """A user, and what the conditions of a bucket policy can ask about the user's connection."""

    key: Key
    peer: str = "127.0.0.1"
    secure: bool = True
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class LocalGateway:
    """An S3 gateway without a port. Its methods raise CfsError instead of answering with one."""

    files: Files
    access: AccessTable
    gateway: Gateway

    @classmethod
    def of(cls, process: Process, files: Files, access: AccessTable) -> LocalGateway:
        """Serve through a client, which nothing else may use afterwards."""
        gateway = Gateway(
            files=files,
            access=access,
            clock=process.time,
            retention_clock=process.time.latest,
            threads=process.threads,
            entropy=process.entropy,
            root=process.leader,
        )
        return cls(files, access, gateway)

    async def send(self, requester: Requester, request: Request) -> Response:
        """Carry out a request."""
        return await self.gateway.perform(request, requester.key)

    async def admit(self, requester: Requester, request: Request) -> tuple[S3Request, Admitted]:
        """Authorize a request without carrying it out."""
        _, parsed = await self.gateway.parse(request, requester.key)
        return parsed, await self.gateway.buckets.open(parsed, writes=request.method != "GET")


def request_for(
    requester: Requester,
    method: str,
    bucket: str,
    path: str = "",
    *,
    query: Mapping[str, str] | None = None,
    headers: Mapping[str, str] | None = None,
    body: Body | bytes = b"",
) -> Request:
    """Build a request for the object at `path`, or else for the bucket."""
    return Request(
        id="local",
        method=method,
        path=address_of(bucket, path),
        query=urlencode(query or {}, quote_via=quote, errors="surrogateescape"),
        headers={**requester.headers, **(headers or {})},
        body=BytesBody(body) if isinstance(body, bytes) else body,
        peer=requester.peer,
        secure=requester.secure,
    )


def address_of(bucket: str, path: str) -> str:
    """Return the path of an object's URL."""
    return f"/{quote(bucket, safe='')}/{quote(key_of(path))}" if bucket else "/"
