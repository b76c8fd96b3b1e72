"""Admits the fragments that the native engine has received, and passes them to `store.put`.

The engine has authenticated the member. This module makes the other checks of the RPC layer: the
role, and the rate limits of a tenant's volume. Placement, scope, space and the commit are the
handler's. The client learns only that a put was declined, and gets the error from its RPC.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, NamedTuple, cast
from urllib.parse import urlsplit

import trio

from cfs.core.api import loads
from cfs.core.api.cluster import Role, effective_scope
from cfs.core.api.methods import STORE_PUT
from cfs.core.api.volumes import Scope
from cfs.core.errors import CfsError
from cfs.core.formats import UNREADABLE
from cfs.fs.store.record_image import RecordImage
from cfs.net.certificates import member_of
from cfs.net.handlers import DECODE_REQUEST, Context, Handler
from cfs.net.log import LOG
from cfs.net.meter import Meter
from cfs.net.tasks import open_tasks

if TYPE_CHECKING:
    import cfs_engine

    from cfs.net.peer import Peer

MEMBERS_MAX = 512
"""The parsed member URIs that are remembered, one for each connection."""


class _Member(NamedTuple):
    """The attributes of a `Peer` that the handler uses."""

    role: Role
    name: str
    scope: Scope


async def serve_puts(engine: cfs_engine.Server, handler: Handler, meter: Meter) -> None:
    """Answer the engine's puts until cancelled. The engine limits their number and size."""
    async with open_tasks() as nursery:
        while True:
            await trio.lowlevel.wait_readable(engine.puts_fileno())
            puts = engine.puts()
            while puts:  # a loop variable would keep the last fragment in memory
                nursery.start_soon(_answer, puts.pop(0), handler, meter)


async def _answer(put: cfs_engine.ReceivedPut, handler: Handler, meter: Meter) -> None:
    stored = False
    try:
        stored = await _store(put, handler, meter)
    except CfsError as error:
        LOG.debug("put_declined", error=str(error))
        error.__traceback__ = None  # it forms a cycle with the job, which holds the fragment
    except Exception as error:  # noqa: BLE001 - our bug must not take every caller down
        LOG.error("handler_failed", method=STORE_PUT.name, peer=put.member, exc_info=error)
    finally:
        put.answer(stored=stored)


async def _store(put: cfs_engine.ReceivedPut, handler: Handler, meter: Meter) -> bool:
    member, method = _member(put.member), STORE_PUT.name
    volume = member.scope.volume if member.scope.tenant else 0
    if not STORE_PUT.allows(member.role, member.scope) or (
        volume and meter.refusal(volume, method) is not None
    ):
        return False
    try:
        request = DECODE_REQUEST[STORE_PUT.number](put.message)
    except UNREADABLE:
        return False
    if volume:
        meter.charge(volume, 1, loads.bytes_of(request, put.payload_bytes))
    context = Context(peer=cast("Peer", member), method=method, deadline=None, epoch=request.epoch)
    await handler(context, request, RecordImage(memoryview(put), put.payload_bytes))
    return True


@functools.lru_cache(maxsize=MEMBERS_MAX)
def _member(uri: str) -> _Member:
    role = Role(urlsplit(uri).path.split("/")[1])
    name, scope = member_of(uri)
    return _Member(role, name, effective_scope(role, scope))
