"""The exception hierarchy for every failure that crosses a layer or the network.

    CfsError
    ├── FsError          a final POSIX error, described by its errno
    ├── Retryable        the same request may succeed if it is retried
    │   ├── NotLeader    this replica is not the leader; `leader` may hold a hint
    │   ├── StaleEpoch   refresh the cluster map, then retry
    │   ├── Unavailable  no quorum, node down, queue full, connection lost
    │   │   ├── SessionUnknown  the session must be opened with the leader first
    │   │   ├── TooSlow         connecting timed out; a longer timeout might help
    │   │   ├── Throttled       the caller's volume is beyond its limits; nothing was done
    │   │   ├── Revoked         the node permanently rejects this certificate
    │   │   ├── Tiered          the node has only a stub; read the segment from the bucket
    │   │   ├── BucketUnavailable  the node works, but the tier's bucket does not
    │   │   └── DuplicateRequest  an operation with that number already has a result
    │   └── Locked       a cross-shard transaction holds the entry; resolve `txid`, then retry
    │       └── PlanAgain       directory entries changed, and no transaction holds them
    ├── DeadlineExceeded the caller's deadline passed; the outcome is unknown
    ├── SessionExpired   the server revoked this session's leases
    ├── Condemned        the commit refers to segments that are being collected: upload again
    ├── Corrupt          a checksum or tag did not match; never returned as data
    ├── NotFound         the requested fragment, node or record does not exist
    ├── Refused          not permitted, or not possible in the current state; see the message
    ├── Malformed        a message violates the protocol
    └── NoSpace          no free space above the reserve

On the wire an error is `[code, errno, message, detail]`, and `from_wire` restores its class.
`detail` is a msgpack map of plain values. A class without its own code is distinguished from its
parent by its `marks` in `detail`.
"""

from __future__ import annotations

import errno as _errno
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, ClassVar


class CfsError(Exception):
    """Base class of all CFS errors. `message` names the object, the fact and the next action."""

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
        """Whether the call failed because the last node tried rejected this caller."""
        return bool(self.detail.get("refused"))

    @property
    def is_outdated(self) -> bool:
        """Whether the call failed because a node rejected this software as too old."""
        return bool(self.detail.get("outdated"))

    @property
    def is_revoked(self) -> bool:
        """Whether the call failed because the caller's certificate is revoked."""
        return bool(self.detail.get("revoked")) or self.detail.get("reason") == "revoked"

    @property
    def is_at_limit(self) -> bool:
        """Whether a node found this member at its limit of connections or of a call's rate."""
        return self.detail.get("reason") == "crowded"

    @property
    def is_foreign_session(self) -> bool:
        """Whether the cluster does not recognise the caller's session, as after a restore."""
        return bool(self.detail.get("foreign_session"))

    def to_wire(self) -> list[Any]:
        """Encode the error as `[code, errno, message, detail]`."""
        return [self.code, self.errno, self.message, self.detail]

    def __str__(self) -> str:
        return self.message or type(self).__name__


_REWORDED = {
    "may not make what is another's": "cannot create a file owned by another user or group",
    "may not make a device": "cannot create a device file",
    "may not: the directory is sticky": "cannot remove another user's entry in a sticky directory",
    "may not: mode ": "has no permission under mode ",
}
_DENIAL = re.compile(rf"^(user \d+ )({'|'.join(_REWORDED)})")


class FsError(CfsError):
    """A POSIX error with an errno.

    A shard stores `message` in its replies, so the replicas of all releases must build the same
    one. `str` gives the current wording of those that have aged badly.
    """

    code = 2

    def __init__(self, errno: int, message: str = "", **detail: Any) -> None:
        super().__init__(message or _errno.errorcode.get(errno, str(errno)), **detail)
        self.errno = errno

    def __str__(self) -> str:
        return _DENIAL.sub(lambda match: match[1] + _REWORDED[match[2]], super().__str__())


class Retryable(CfsError):
    """A transient error: the same request may succeed if it is sent again."""

    code = 3
    errno = _errno.EAGAIN


class NotLeader(Retryable):
    """This replica does not lead the Raft group; `detail["leader"]` is a node id or None."""

    code = 4

    @property
    def leader(self) -> int | None:
        """Node id of the leader as this Raft replica knows it."""
        return self.detail.get("leader")


class StaleEpoch(Retryable):
    """The error for a request that was based on an outdated cluster map.

    The sender's map is older than `detail["epoch"]`.
    """

    code = 5


class Unavailable(Retryable):
    """No quorum, node down, queue full or connection lost; a mutation may have taken effect."""

    code = 6
    errno = _errno.EHOSTUNREACH


class SessionUnknown(Unavailable):
    """The client session must first be opened, and its leases reasserted, with this leader."""

    marks: ClassVar[Mapping[str, Any]] = {"session_unknown": True}


class TooSlow(Unavailable):
    """The error for a connection attempt that timed out, where a longer timeout might help."""

    marks: ClassVar[Mapping[str, Any]] = {"slow": True}


class Throttled(Unavailable):
    """A server has not started a tenant's request; send it again after `detail["wait_s"]`."""

    marks: ClassVar[Mapping[str, Any]] = {"throttled": True}


class Revoked(Unavailable):
    """The error raised when a node permanently rejects the caller's TLS certificate."""

    marks: ClassVar[Mapping[str, Any]] = {"revoked": True}


class Tiered(Unavailable):
    """A fragment's data is in the tier's bucket; `detail["stub"]` is the encoded stub."""

    marks: ClassVar[Mapping[str, Any]] = {"tiered": True}


class BucketUnavailable(Unavailable):
    """A storage node cannot use the tier's bucket now. The node itself is healthy."""

    marks: ClassVar[Mapping[str, Any]] = {"bucket": True}


class DuplicateRequest(Unavailable):
    """The error for a client operation whose sequence number already has a stored reply."""

    marks: ClassVar[Mapping[str, Any]] = {"answered": True}


Answered = DuplicateRequest
"""The former name, which programs may still import."""


class Locked(Retryable):
    """The error raised when a cross-shard transaction has locked a directory entry or inode.

    `detail` has `txid` (bytes) and `coordinator` (a shard).
    """

    code = 7


class PlanAgain(Locked):
    """A cross-shard operation must be planned again because its directory entries changed.

    There is no transaction to wait for.
    """

    marks: ClassVar[Mapping[str, Any]] = {"txid": b"", "coordinator": -1}


class DeadlineExceeded(CfsError):
    """The caller's deadline passed; the outcome of the operation is unknown."""

    code = 8
    errno = _errno.ETIMEDOUT


class SessionExpired(CfsError):
    """The client session expired, and the server revoked its leases."""

    code = 9


class Condemned(CfsError):
    """A write refers to segments that are being garbage-collected; upload their chunks again.

    `detail["segments"]` lists them.
    """

    code = 10


class Corrupt(CfsError):
    """The error for damaged data: a checksum or authentication tag did not match."""

    code = 11


class NotFound(CfsError):
    """The requested fragment, node or record does not exist."""

    code = 12
    errno = _errno.ENOENT


class Refused(CfsError):
    """The request is not permitted, or not possible in the current state; do not retry."""

    code = 13
    errno = _errno.EACCES


class Malformed(CfsError):
    """A message violates the protocol."""

    code = 14
    errno = _errno.EPROTO


class NoSpace(CfsError):
    """A disk has no free space left apart from its reserved space."""

    code = 15
    errno = _errno.ENOSPC


_BY_CODE: dict[int, type[CfsError]] = {
    cls.code: cls
    for cls in (
        CfsError,
        Retryable,
        NotLeader,
        StaleEpoch,
        Unavailable,
        Locked,
        DeadlineExceeded,
        SessionExpired,
        Condemned,
        Corrupt,
        NotFound,
        Refused,
        Malformed,
        NoSpace,
    )
}


def from_wire(wire: list[Any]) -> CfsError:
    """Decode an error that a peer sent; an unknown code becomes a plain `CfsError`.

    So does a malformed error, because a peer's input must not crash the receiver.
    """
    match wire:
        case [int(code), int(errno), str(message), dict(detail)]:
            pass
        case _:
            return CfsError("a peer sent an error that cannot be read; check the peer's log")
    error_class = _BY_CODE.get(code, CfsError)
    for subclass in error_class.__subclasses__():
        if subclass.marks and subclass.marks.items() <= detail.items():
            error_class = subclass
    error = FsError(errno, message) if code == FsError.code else error_class(message)
    error.errno = errno
    error.detail = detail  # the peer chose the keys, so never pass them as keyword arguments
    return error


def cause_of(error: BaseException) -> CfsError | None:
    """Return the root-cause CfsError in nested exception groups; None if others occur."""
    if isinstance(error, CfsError):
        return error
    if isinstance(error, BaseExceptionGroup):
        causes = [cause_of(inner) for inner in error.exceptions]
        errors = [c for c in causes if c is not None]
        errors.sort(key=lambda cause: isinstance(cause, Retryable))  # usually side effects
        return errors[0] if len(errors) == len(causes) else None
    return None


@contextmanager
def suppress_errno(*numbers: int) -> Iterator[None]:
    """Suppress an FsError with one of these errno values, typically from a lost race."""
    try:
        yield
    except FsError as error:
        if error.errno not in numbers:
            raise
