"""Tests that the hashing backlog of uploads is bounded and that every body is verified."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from cfs.fs.gateway.s3.protocol import checking
from cfs.fs.gateway.s3.protocol.checking import Checks
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.net.http import head
from cfs.net.http.body import StreamBody
from cfs.net.http.message import Request

STEP, BEHIND = 100, 1000
BODY = bytes(range(250)) * 20


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checking, "STEP_BYTES", STEP)
    monkeypatch.setattr(checking, "BEHIND_BYTES_MAX", BEHIND)


class BlockedThreads:
    """A fake thread pool that blocks, uncancellably, until `free` is set."""

    def __init__(self) -> None:
        self.free = trio.Event()

    async def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        await trio.lowlevel.checkpoint_if_cancelled()
        with trio.CancelScope(shield=True):
            await self.free.wait()
        return function(*arguments)


def payload_of(body: bytes, declared: bytes = BODY) -> Payload:
    parsed = head.parse(bytearray(b"PUT / HTTP/1.0\r\ncontent-length: %d\r\n\r\n" % len(body)))
    headers = {"content-md5": base64.b64encode(hashlib.md5(declared).digest()).decode()}
    request = Request(
        id="1",
        method="PUT",
        path="/",
        query="",
        headers=headers,
        peer="127.0.0.1",
        body=StreamBody(parsed, None, bytearray(body)),
        secure=False,
    )
    return Payload(request, None)


async def receive(checks: Checks, payload: Payload) -> None:
    async with checks.of(payload) as check:
        while await payload.receive_into(memoryview(bytearray(STEP))):
            await check.throttle()


@pytest.mark.parametrize("count", [1, 5])
def test_bodies_share_the_hashing_backlog_limit(count: int) -> None:
    threads = BlockedThreads()
    checks, payloads = Checks(threads), [payload_of(BODY) for _ in range(count)]

    async def main() -> int:
        async with trio.open_nursery() as nursery:
            for payload in payloads:
                nursery.start_soon(receive, checks, payload)
            await wait_all_tasks_blocked()
            threads.free.set()
            return sum(payload.received for payload in payloads)

    assert BEHIND <= trio.run(main) <= BEHIND + count * 2 * STEP
    assert {payload.md5.digest() for payload in payloads} == {hashlib.md5(BODY).digest()}
    assert checks.behind_bytes == 0


def test_a_wrong_last_byte_is_detected() -> None:
    threads = BlockedThreads()
    threads.free.set()
    with pytest.raises(S3Error, match="MD5 does not match"):
        trio.run(receive, Checks(threads), payload_of(BODY[:-1] + b"!"))


def test_a_cancelled_body_releases_its_backlog() -> None:
    threads = BlockedThreads()
    checks = Checks(threads)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive, checks, payload_of(BODY))
            await wait_all_tasks_blocked()
            assert checks.behind_bytes == BEHIND
            nursery.cancel_scope.cancel()
            await trio.lowlevel.cancel_shielded_checkpoint()
            threads.free.set()

    trio.run(main)
    assert checks.behind_bytes == 0
