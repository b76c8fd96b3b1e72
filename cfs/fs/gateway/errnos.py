"""Maps CFS errors to errno values, for both FUSE bindings."""

from __future__ import annotations

import errno

from cfs.core.errors import CfsError, DeadlineExceeded, FsError, NoSpace, Refused, Retryable

ERRNO: tuple[tuple[type[CfsError], int | None], ...] = (
    (FsError, None),  # carries its own errno
    (NoSpace, errno.ENOSPC),
    (DeadlineExceeded, errno.ETIMEDOUT),
    (Retryable, errno.ETIMEDOUT),
    (Refused, errno.EACCES),
    (CfsError, errno.EIO),
)
"""The errno for each error class. The first matching row wins."""

LOGGED_ERRNOS = frozenset({errno.EIO, errno.ETIMEDOUT})
"""The errno values that are logged when a request fails with them."""


def errno_of(error: CfsError) -> int:
    """Return the errno for a CFS error."""
    if error.is_foreign_session:  # no permission is missing: the mount has to be replaced
        return errno.ESTALE
    for kind, number in ERRNO:
        if isinstance(error, kind):
            return error.errno if number is None else number
    raise AssertionError("the last row of ERRNO must match every CfsError")
