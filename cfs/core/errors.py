"""The one error tree: every failure that crosses a layer or the wire.

    CfsError
    ├── FsError          a POSIX answer: errno says it all; final
    ├── Retryable        the same request, sent again, may succeed
    │   ├── NotLeader    this replica does not lead the group; `leader` may hint who does
    │   ├── StaleEpoch   refresh the cluster map, then send again
    │   ├── Unavailable  no quorum, node down, queue full, connection lost
    │   │   ├── SessionUnknown  the leader wants the session opened first
    │   │   ├── TooSlow         no connection in time; more time might have helped
    │   │   ├── Revoked         the node has shut this certificate out, for good
    │   │   └── Answered        an operation of that number has its answer already
    │   └── Locked       a cross-shard transaction holds the name; resolve `txid`, then again
    │       └── PlanAgain       names changed meanwhile, and nobody holds them
    ├── DeadlineExceeded the caller's time is over; the outcome is unknown
    ├── SessionExpired   the server gave this session's leases away
    ├── Condemned        the commit refers to segments that are being collected: upload again
    ├── Corrupt          a checksum or tag did not match; never returned as data
    ├── NotFound         a fragment, node or record that should be named is not there
    ├── Refused          it is not allowed, or cannot be done as things are; the message has more
    ├── Malformed        bytes that no correct peer sends
    └── NoSpace          no room left above the reserve

On the wire an error is `[code, errno, message, detail]`; `from_wire` builds the same class again.
`detail` is a msgpack map of plain values. Classes without a code of their own are told from their
parents by `marks` in it.
"""

from __future__ import annotations

import errno as _errno
from collections.abc import Mapping
from typing import Any, ClassVar


class CfsError(Exception):
    """Base of the tree. `message` names the object, the fact and the next action."""

    code: ClassVar[int] = 1
    errno: int = _errno.EIO
    exit_code: ClassVar[int] = 1
    marks: ClassVar[Mapping[str, Any]] = {}

    def __init__(self, message: str = "", **detail: Any) -> None:
        super().__init__(message)
        self.message = message
        self.detail = {**self.marks, **detail}

    @property
    def is_turned_away(self) -> bool:
        """Tell whether a call failed because the node tried last would not have this one."""
        return bool(self.detail.get("refused"))

    @property
    def is_outdated(self) -> bool:
        """Tell whether a call failed at a node that found this software too old."""
        return bool(self.detail.get("outdated"))

    @property
    def is_foreign_session(self) -> bool:
        """Tell whether the cluster disowns the caller's session, as it does after a restore."""
        return bool(self.detail.get("foreign_session"))

    def to_wire(self) -> list[Any]:
        """Give `[code, errno, message, detail]`."""
        return [self.code, self.errno, self.message, self.detail]

    def __str__(self) -> str:
        return self.message or type(self).__name__


class FsError(CfsError):
    """A POSIX answer."""

    code = 2

    def __init__(self, errno: int, message: str = "", **detail: Any) -> None:
        super().__init__(message or _errno.errorcode.get(errno, str(errno)), **detail)
        self.errno = errno


class Retryable(CfsError):
    """The same request, sent again, may succeed."""

    code = 3
    errno = _errno.EAGAIN


class NotLeader(Retryable):
    """This replica does not lead the group; `detail["leader"]` is a node id or None."""

    code = 4

    @property
    def leader(self) -> int | None:
        """Node id of the leader as this replica knows it."""
        return self.detail.get("leader")


class StaleEpoch(Retryable):
    """The sender's cluster map is older than `detail["epoch"]`."""

    code = 5


class Unavailable(Retryable):
    """No quorum, node down, queue full or connection lost; a mutation may have taken effect."""

    code = 6
    errno = _errno.EHOSTUNREACH


class SessionUnknown(Unavailable):
    """The leader has to be told of the session first, and what it holds."""

    marks: ClassVar[Mapping[str, Any]] = {"session_unknown": True}


class TooSlow(Unavailable):
    """No connection came about in time; more time might have helped."""

    marks: ClassVar[Mapping[str, Any]] = {"slow": True}


class Revoked(Unavailable):
    """The node has shut this certificate out, for good."""

    marks: ClassVar[Mapping[str, Any]] = {"revoked": True}


class Answered(Unavailable):
    """An operation of that number was answered already."""

    marks: ClassVar[Mapping[str, Any]] = {"answered": True}


class Locked(Retryable):
    """A cross-shard transaction holds what was touched: `txid` (bytes), `coordinator` (shard)."""

    code = 7


class PlanAgain(Locked):
    """What was planned does not fit the names any more, and no transaction is to be waited for."""

    marks: ClassVar[Mapping[str, Any]] = {"txid": b"", "coordinator": -1}


class DeadlineExceeded(CfsError):
    """The caller's time is over; the outcome is unknown."""

    code = 8
    errno = _errno.ETIMEDOUT


class SessionExpired(CfsError):
    """The server gave this session's leases away."""

    code = 9


class Condemned(CfsError):
    """`detail["segments"]` are being collected: upload their chunks again."""

    code = 10


class Corrupt(CfsError):
    """A checksum or tag did not match."""

    code = 11


class NotFound(CfsError):
    """A fragment, node or record that was named is not here."""

    code = 12
    errno = _errno.ENOENT


class Refused(CfsError):
    """It is not allowed, or cannot be done as things are: the same again has the same answer."""

    code = 13
    errno = _errno.EACCES


class Malformed(CfsError):
    """Bytes that no correct peer sends."""

    code = 14
    errno = _errno.EPROTO


class NoSpace(CfsError):
    """No room above the reserve."""

    code = 15
    errno = _errno.ENOSPC


_BY_CODE: dict[int, type[CfsError]] = {
    cls.code: cls
    for cls in (
        CfsError, Retryable, NotLeader, StaleEpoch, Unavailable, Locked, DeadlineExceeded,
        SessionExpired, Condemned, Corrupt, NotFound, Refused, Malformed, NoSpace,
    )
}  # fmt: skip


def from_wire(wire: list[Any]) -> CfsError:
    """Build the error that a peer sent; an unknown code becomes a plain `CfsError`.

    So does what is no error at all: what a peer sends must not fail whoever reads it.
    """
    match wire:
        case [int(code), int(errno), str(message), dict(detail)]:
            pass
        case _:
            return CfsError("a peer sent an error that cannot be read; look at its log")
    known = _BY_CODE.get(code, CfsError)
    for special in known.__subclasses__():
        if special.marks and special.marks.items() <= detail.items():
            known = special
    error = FsError(errno, message) if code == FsError.code else known(message)
    error.errno = errno
    error.detail = detail  # its names are the peer's: they are nobody's arguments
    return error


def cause_of(error: BaseException) -> CfsError | None:
    """Find the one failure that ended a process, in whatever nurseries wrapped around it."""
    if isinstance(error, CfsError):
        return error
    if isinstance(error, BaseExceptionGroup):
        found = [cause_of(inner) for inner in error.exceptions]
        real = [c for c in found if c is not None]
        real.sort(key=lambda cause: isinstance(cause, Retryable))  # those follow from another
        return real[0] if len(real) == len(found) else None
    return None
