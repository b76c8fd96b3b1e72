"""The status codes of gRPC, and their mapping from CFS errors."""

from __future__ import annotations

import enum
import errno

from cfs.core import errors


class Code(enum.IntEnum):
    """The outcome of a gRPC call."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class RpcError(errors.CfsError):
    """A failure that the caller receives with exactly this status code."""

    def __init__(self, status: Code, message: str) -> None:
        super().__init__(message)
        self.status = status


_BY_CLASS: tuple[tuple[type[errors.CfsError], Code], ...] = (
    (errors.Retryable, Code.UNAVAILABLE),
    (errors.SessionExpired, Code.UNAVAILABLE),
    (errors.DeadlineExceeded, Code.DEADLINE_EXCEEDED),
    (errors.Malformed, Code.INVALID_ARGUMENT),
    (errors.Refused, Code.FAILED_PRECONDITION),
    (errors.Corrupt, Code.DATA_LOSS),
)
_BY_ERRNO: dict[int | None, Code] = {
    errno.ENOENT: Code.NOT_FOUND,
    errno.EEXIST: Code.ALREADY_EXISTS,
    errno.EINVAL: Code.INVALID_ARGUMENT,
    errno.ERANGE: Code.OUT_OF_RANGE,
    errno.ENOSPC: Code.RESOURCE_EXHAUSTED,
    errno.EDQUOT: Code.RESOURCE_EXHAUSTED,
    errno.EACCES: Code.PERMISSION_DENIED,
    errno.EPERM: Code.PERMISSION_DENIED,
    errno.EROFS: Code.FAILED_PRECONDITION,
    errno.EBUSY: Code.ABORTED,
    errno.ETIMEDOUT: Code.DEADLINE_EXCEEDED,
}


def status_of(error: errors.CfsError | OSError) -> Code:
    """Return the status code that reports an error to a gRPC caller."""
    if isinstance(error, RpcError):
        return error.status
    for kind, code in _BY_CLASS:
        if isinstance(error, kind):
            return code
    return _BY_ERRNO.get(error.errno, Code.INTERNAL)
