"""Routes calls to procedures, and answers retransmissions from the duplicate request cache."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

import trio

from cfs.net.caches import cache_limit
from cfs.net.log import LOG
from cfs.net.oncrpc.message import Accepted, Call, reply_header
from cfs.net.oncrpc.xdr import XdrError, u32

CACHED_MAX = cache_limit(16_384)
"""Replies in the duplicate request cache, of about 400 bytes each."""
CACHED_S = 120.0

Reply = tuple[bytes, ...]
"""The pieces of a reply; file data stays a piece of its own, so that it is not copied."""
Handler = Callable[[Call], Awaitable[bytes | Reply]]


class Unanswered(Exception):
    """The outcome of a call is unknown, so the client must retransmit it."""


class Procedure(NamedTuple):
    """An ONC RPC procedure: its handler, and options such as reply caching and UDP access."""

    handle: Handler
    cached: bool = False
    """Whether a retransmission gets the first reply instead of being executed."""
    udp: bool = True
    """Whether the RPC procedure may be called over UDP.

    False where a forged source address could do harm or draw a large reply.
    """


Program = Mapping[int, Mapping[int, Procedure]]
"""Procedures by version and number. Procedure 0, which does nothing, is implied."""


class Dispatcher:
    """Executes ONC RPC calls by routing each to its program and procedure."""

    def __init__(self, programs: Mapping[int, Program]) -> None:
        self.retransmissions = 0
        self._programs = programs
        self._running: dict[bytes, trio.Event] = {}
        self._replies: OrderedDict[bytes, tuple[float, Reply]] = OrderedDict()

    async def answer(self, call: Call, *, cache: bool = True) -> Reply:
        """Return the reply to a call. Raises Unanswered.

        Pass `cache=False` for a host without access, whose calls must not evict cached replies.
        """
        program = self._programs.get(call.program)
        if program is None:
            return (reply_header(call.xid, Accepted.PROG_UNAVAIL),)
        if call.version not in program:
            header = reply_header(call.xid, Accepted.PROG_MISMATCH)
            return header, u32(min(program)), u32(max(program))
        if not call.procedure:
            return (reply_header(call.xid),)
        procedure = program[call.version].get(call.procedure)
        if procedure is None or not (procedure.udp or call.origin.tcp):
            return (reply_header(call.xid, Accepted.PROC_UNAVAIL),)
        execute = self._execute_once if procedure.cached and cache else _execute
        return await execute(procedure, call)

    async def _execute_once(self, procedure: Procedure, call: Call) -> Reply:
        # An unprivileged user on the client's machine must not receive or preempt its replies.
        key = call.fingerprint() + bytes([call.origin.privileged])
        while key in self._running:
            await self._running[key].wait()
        cached = self._replies.get(key)
        if cached is not None and trio.current_time() < cached[0]:
            self.retransmissions += 1
            return cached[1]
        self._running[key] = trio.Event()
        try:
            reply = await _execute(procedure, call)
        finally:
            self._running.pop(key).set()
        self._replies[key] = trio.current_time() + CACHED_S, reply
        if len(self._replies) > CACHED_MAX:
            self._replies.popitem(last=False)
        return reply


async def _execute(procedure: Procedure, call: Call) -> Reply:
    try:
        results = await procedure.handle(call)
    except XdrError:
        return (reply_header(call.xid, Accepted.GARBAGE_ARGS),)
    except Unanswered:
        raise
    except Exception:  # noqa: BLE001 - a bug fails one call, not every client
        LOG.exception("rpc_call_failed", program=call.program, procedure=call.procedure)
        return (reply_header(call.xid, Accepted.SYSTEM_ERR),)
    header = reply_header(call.xid)
    return (header + results,) if isinstance(results, bytes) else (header, *results)
