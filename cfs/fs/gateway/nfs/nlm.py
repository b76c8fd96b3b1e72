"""The network lock manager (NLM versions 1, 3 and 4) and the status monitor (NSM version 1).

Locks are stored in the shards under the client's host id (`cfs.core.lock_hosts`). A gateway that
restarts or takes over an address has lost none, so there is no grace period, and clients are never
asked to reclaim. The status monitor only receives the clients' reboot notifications.

Each lock procedure has a `_MSG` twin, whose results travel in a `_RES` call back to the client.
"""

from __future__ import annotations

import enum
import errno
import struct
from typing import NamedTuple

import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.locking import OFFSET_MAX, Lock, LockKind, UnlockHosts
from cfs.core.errors import CfsError, FsError
from cfs.core.lock_hosts import PID_MASK, host_id
from cfs.core.meta import access
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.gateway.metering import RequestMeter
from cfs.fs.gateway.nfs import owners
from cfs.fs.gateway.nfs.blocked import BlockedLocks
from cfs.fs.gateway.nfs.exports import ExportTable, accepts_port
from cfs.fs.gateway.nfs.program import metered
from cfs.fs.gateway.nfs.shares import Share, Shares
from cfs.net.log import LOG
from cfs.net.oncrpc import client, portmap
from cfs.net.oncrpc.dispatch import Handler, Procedure, Program
from cfs.net.oncrpc.message import Call, Origin
from cfs.net.oncrpc.xdr import Decoder, opaque, u32

PROGRAM, MONITOR_PROGRAM = 100_021, 100_024
CALLBACKS_MAX = 256
"""The maximum number of asynchronous NLM responses that are sent concurrently.

Further `_RES` calls are dropped, and their clients repeat the request.
"""
_OBJECT_BYTES_MAX = 1024
_TEST, _LOCK, _CANCEL, _UNLOCK, _GRANTED = 1, 2, 3, 4, 5
_MSG, _RES = 5, 10
"""The offsets from a procedure's number to its asynchronous request and response."""
_SHARE, _UNSHARE, _NM_LOCK, _FREE_ALL = 20, 21, 22, 23
_SM_STAT, _SM_MON, _SM_UNMON, _SM_UNMON_ALL, _SM_NOTIFY = 1, 2, 3, 4, 6
_SM_STATE = u32(1)
"""The server's NSM state number, which is constant because NFS locks survive every restart."""
_RANGE_32, _RANGE_64 = struct.Struct(">II"), struct.Struct(">QQ")


class Status(enum.IntEnum):
    """The status codes of the NFS lock protocol, NLM.

    This is `nlm4_stats`; the versions before 4 end with DEADLCK.
    """

    GRANTED = 0
    DENIED = 1
    DENIED_NOLOCKS = 2
    BLOCKED = 3
    DEADLCK = 5
    ROFS = 6
    STALE_FH = 7
    FBIG = 8
    FAILED = 9


_STATUS = {
    errno.ENOLCK: Status.DENIED_NOLOCKS,
    errno.EDEADLK: Status.DEADLCK,
    errno.EROFS: Status.ROFS,
    errno.ESTALE: Status.STALE_FH,
    errno.ENOENT: Status.STALE_FH,
    errno.EBADF: Status.STALE_FH,
    errno.EFBIG: Status.FBIG,
}


class _Named(NamedTuple):
    """The lock argument of an NLM call: the lock operation, the file handle and the raw bytes."""

    op: Lock
    handle: bytes
    encoded: bytes


class LockManager:
    """The RPC programs of the NFS lock manager (NLM) and status monitor (NSM)."""

    def __init__(
        self, nursery: trio.Nursery, files: Files, exports: ExportTable, meter: RequestMeter[str]
    ) -> None:
        self.blocked = BlockedLocks(nursery, files.host_locks, self._is_current)
        self._router = files.client.router
        self._nursery = nursery
        self._locks = files.host_locks
        self._exports = exports
        self._shares = Shares()
        self._callbacks = 0

        def row(name: str, handle: Handler) -> Procedure:
            return Procedure(metered(meter, name, handle, _failure), cached=True)

        synchronous = {
            _TEST: row("test_lock", self._test),
            _LOCK: row("lock", self._lock),
            _CANCEL: row("cancel_lock", self._cancel),
            _UNLOCK: row("unlock", self._unlock),
        }
        first = {
            **synchronous,
            **{number + _MSG: self._asynchronous(p.handle) for number, p in synchronous.items()},
            _GRANTED + _RES: Procedure(metered(meter, "granted", self._granted, _no_results)),
        }
        later = {
            **first,
            _SHARE: row("share", self._share),
            _UNSHARE: row("unshare", self._share),
            _NM_LOCK: synchronous[_LOCK],
            _FREE_ALL: Procedure(
                metered(meter, "free_all", self._reboot, _no_results), cached=True
            ),
        }
        self.program: Program = {1: first, 3: later, 4: later}
        self.monitor_program: Program = {
            1: {
                _SM_STAT: _constant(u32(0) + _SM_STATE),
                _SM_MON: _constant(u32(1) + _SM_STATE),  # only a local lock manager would ask
                _SM_UNMON: _constant(_SM_STATE),
                _SM_UNMON_ALL: _constant(_SM_STATE),
                _SM_NOTIFY: Procedure(metered(meter, "notify", self._reboot, _no_results)),
            }
        }

    async def _test(self, call: Call) -> bytes:
        cookie, exclusive = _cookie(call.arguments), call.arguments.flag()
        op, handle, _ = self._read_lock(call, _kind(exclusive=exclusive))
        await self._check(call, handle, changes=False)
        holder = None if op.ino >= SNAPSHOT_BIT else await self._locks.conflict(op)
        if owners.is_older_self(op, holder):
            holder = await self._locks.conflict(owners.older(op))
        if holder is None:
            return cookie + u32(Status.GRANTED)
        extent = [holder.start, 0 if holder.end == OFFSET_MAX else holder.end - holder.start + 1]
        if call.version < 4:
            extent = [min(number, 0xFFFF_FFFF) for number in extent]
        owner = u32(holder.kind == LockKind.WRITE) + u32(holder.pid & PID_MASK) + opaque(b"")
        return cookie + u32(Status.DENIED) + owner + _range(call).pack(*extent)

    async def _lock(self, call: Call) -> bytes:
        arguments = call.arguments
        cookie, waits, exclusive = _cookie(arguments), arguments.flag(), arguments.flag()
        op, handle, encoded = self._read_lock(call, _kind(exclusive=exclusive))
        _reclaim, boot = arguments.flag(), arguments.u32()
        op = replace(op, waits=waits and call.procedure != _NM_LOCK, boot=boot)
        await self._check(call, handle, changes=exclusive)
        if op.ino >= SNAPSHOT_BIT:  # immutable files need no locks
            return cookie + u32(Status.GRANTED)
        if not op.waits:
            if await owners.take(self._locks, op) is not None:
                return cookie + u32(Status.DENIED)
            self.blocked.supersede(op)
            return cookie + u32(Status.GRANTED)

        async def notify(own_cookie: bytes) -> None:
            message = opaque(own_cookie) + u32(exclusive) + encoded
            await _call_back(call.origin, call.version, _GRANTED + _MSG, message)

        granted = await self.blocked.lock(op, call.origin, notify)
        return cookie + u32(Status.GRANTED if granted else Status.BLOCKED)

    async def _cancel(self, call: Call) -> bytes:
        arguments = call.arguments
        cookie, _waits, exclusive = _cookie(arguments), arguments.flag(), arguments.flag()
        op = self._read_lock(call, _kind(exclusive=exclusive), releases=True).op
        if op.ino < SNAPSHOT_BIT:
            await self.blocked.cancel(op)
        return cookie + u32(Status.GRANTED)

    async def _unlock(self, call: Call) -> bytes:
        cookie = _cookie(call.arguments)
        op = self._read_lock(call, LockKind.NONE, releases=True).op
        self.blocked.supersede(op)
        if op.ino < SNAPSHOT_BIT:
            await owners.release(self._locks, op)
        return cookie + u32(Status.GRANTED)

    async def _granted(self, call: Call) -> bytes:
        cookie, status = call.arguments.opaque(_OBJECT_BYTES_MAX), call.arguments.u32()
        await self.blocked.answered(call.origin, cookie, accepted=status != Status.DENIED)
        return b""

    async def _share(self, call: Call) -> bytes:
        arguments, cookie = call.arguments, _cookie(call.arguments)
        name, handle, owner = (arguments.opaque(_OBJECT_BYTES_MAX) for _ in range(3))
        share = Share(denies=arguments.up_to(3), uses=arguments.up_to(3))
        ino = self._exports.admit(call.origin, handle)[0].ino
        host, granted = host_id(call.origin.address, name), True
        if call.procedure == _UNSHARE:
            self._shares.release(ino, host, owner)
        else:
            await self._check(call, handle, changes=False)
            granted = self._shares.reserve(ino, host, owner, share)
        return cookie + u32(Status.GRANTED if granted else Status.DENIED) + u32(0)

    async def _reboot(self, call: Call) -> bytes:
        """Release the locks of a client that has restarted. It can speak only for its address."""
        name, state = call.arguments.opaque(_OBJECT_BYTES_MAX), call.arguments.u32()
        if not self._is_client(call.origin):
            raise FsError(errno.EACCES)
        host = host_id(call.origin.address, name)
        boot = state if call.program == MONITOR_PROGRAM else None
        self._shares.release_host(host)
        await self.blocked.rebooted(host, boot)
        count = await self._locks.release(UnlockHosts(first=host, last=host, keep_boot=boot))
        LOG.info("nfs_client_rebooted", client=call.origin.address, locks_released=count)
        return b""

    def _read_lock(self, call: Call, kind: LockKind, *, releases: bool = False) -> _Named:
        arguments, rest = call.arguments, call.arguments.rest()
        name, handle, _owner = (arguments.opaque(_OBJECT_BYTES_MAX) for _ in range(3))
        pid, (start, length) = arguments.u32(), arguments.numbers(_range(call))
        if releases and (call.origin.privileged or self._is_client(call.origin)):
            ino = self._exports.verify(handle).ino  # even if its directory is no longer exported
        else:
            ino = self._exports.admit(call.origin, handle)[0].ino
        if start > OFFSET_MAX:
            raise FsError(errno.EFBIG)
        op = Lock(
            ino=ino,
            host=host_id(call.origin.address, name),
            owner=owners.owner_at(pid, call.origin.local) if self._is_current() else pid,
            pid=pid,
            kind=int(kind),
            start=start,
            end=min(start + length - 1, OFFSET_MAX) if length else OFFSET_MAX,
        )
        return _Named(op, handle, bytes(rest[: len(rest) - len(arguments.rest())]))

    async def _check(self, call: Call, handle: bytes, *, changes: bool) -> None:
        target = await self._exports.resolve(call, handle, changes=changes)
        target.require_data(access.READ, access.WRITE)

    def _is_current(self) -> bool:
        return self._router.level() >= levels.OFFICE

    def _is_client(self, origin: Origin) -> bool:
        exports = self._exports.of_client(origin.address).values()
        return any(accepts_port(export, origin) for export in exports)

    def _asynchronous(self, handle: Handler) -> Procedure:
        async def run(call: Call) -> bytes:
            if self._is_client(call.origin) and self._callbacks < CALLBACKS_MAX:
                results = await handle(call)
                assert isinstance(results, bytes)
                self._callbacks += 1
                self._nursery.start_soon(respond, call, results)
            return b""

        async def respond(call: Call, results: bytes) -> None:
            try:
                await _call_back(call.origin, call.version, call.procedure - _MSG + _RES, results)
            finally:
                self._callbacks -= 1

        return Procedure(run, cached=True)


async def _call_back(origin: Origin, version: int, procedure: int, arguments: bytes) -> None:
    try:
        target = await portmap.find(origin, PROGRAM, version)
        await client.call(target, PROGRAM, version, procedure, arguments, one_way=True)
    except CfsError as error:
        LOG.warning("nfs_callback_failed", client=origin.address, error=str(error))


def _cookie(arguments: Decoder) -> bytes:
    """Read a call's cookie and return it encoded for the results."""
    return opaque(arguments.opaque(_OBJECT_BYTES_MAX))


def _kind(*, exclusive: bool) -> LockKind:
    return LockKind.WRITE if exclusive else LockKind.READ


def _range(call: Call) -> struct.Struct:
    return _RANGE_64 if call.version == 4 else _RANGE_32


def _failure(call: Call, number: int) -> bytes:
    status = _STATUS.get(number, Status.FAILED)
    if call.version < 4 and status > Status.DEADLCK:
        status = Status.DENIED_NOLOCKS
    sequence = u32(0) if call.procedure in {_SHARE, _UNSHARE} else b""
    return _cookie(Decoder(call.raw)) + u32(status) + sequence


def _no_results(_call: Call, _number: int) -> bytes:
    return b""


def _constant(results: bytes) -> Procedure:
    async def handle(_call: Call) -> bytes:
        return results

    return Procedure(handle)
