"""Translates CFS errors to the `OSError` that the same call would raise on a mount."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from cfs.core.errors import CfsError
from cfs.fs.api.records import AnyPath
from cfs.fs.gateway.errnos import errno_of


@contextmanager
def os_errors(path: AnyPath | None = None, other: AnyPath | None = None) -> Iterator[None]:
    """Raise a `CfsError` from a `with` block as an `OSError` that names the given paths."""
    try:
        yield
    except CfsError as error:
        number = errno_of(error)
        message = os.strerror(number)
        if error.message not in ("", errno.errorcode.get(number)):
            message += f" ({error.message})"
        first, second = (None if name is None else os.fspath(name) for name in (path, other))
        raise OSError(number, message, first, None, second) from error
