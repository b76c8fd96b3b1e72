"""The buffered layers of a blocking client's files, and the layers that programs add to them."""

from __future__ import annotations

import gc
import io
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from typing import IO, Any

LAYERS_MAX = 4
"""The most layers that are looked for above a file: text over compression needs three."""


class Reader(io.BufferedReader):
    """A read-only file. A pickled copy opens the same path at the same position."""

    reopen: Callable[[], IO[bytes]]

    def __reduce__(self) -> tuple[Any, ...]:
        return _reopen, (self.reopen, self.tell()), vars(self)


class Writer(io.BufferedWriter):
    """A write-only file."""

    def close(self) -> None:
        """Close the file. If a signal interrupts the flush, the base class flushes again."""
        with ExitStack() as steps:
            steps.callback(super().close)
            if not self.closed:
                self.flush()


class Updater(io.BufferedRandom):
    """A file that is open for reading and writing."""

    def close(self) -> None:
        """Close the file as `Writer` does."""
        with ExitStack() as steps:
            steps.callback(super().close)
            if not self.closed:
                self.flush()


def close_all(files: Iterable[IO[Any]], *, with_wrappers: bool) -> None:
    """Flush the streams that wrap open files, and close the files. Raises the last error.

    fsspec, `gzip` and programs put their own buffers above a file. Python would finalize them only
    after the client's thread has ended. `with_wrappers` closes them too, which writes trailers.
    """
    files = list(files)
    written = [file for file in files if _is_writable(file)]
    wrappers = _wrappers(written)
    with ExitStack() as steps:  # it runs the steps in reverse
        for file in [*files, *(reversed(wrappers) if with_wrappers else ())]:
            steps.callback(_unless_closed, file.close)
        for wrapper in wrappers:
            steps.callback(_unless_closed, wrapper.flush)


def _reopen(opener: Callable[[], IO[bytes]], position: int) -> IO[bytes]:
    file = opener()
    file.seek(position)
    return file


def _is_writable(file: IO[Any]) -> bool:
    with suppress(ValueError):
        return not file.closed and file.writable()
    return False


def _wrappers(files: list[Any]) -> list[Any]:
    """Find the streams that refer to files, innermost first; nothing else records them."""
    found: dict[int, Any] = {}
    layer = files
    for _ in range(LAYERS_MAX):
        if not layer:
            break
        holders = gc.get_referrers(*layer)
        if attributes := [holder for holder in holders if type(holder) is dict]:
            holders += gc.get_referrers(*attributes)
        streams = {id(holder): holder for holder in holders if issubclass(type(holder), io.IOBase)}
        layer = [stream for key, stream in streams.items() if key not in found]
        found |= streams
    return list(found.values())


def _unless_closed(step: Callable[[], object]) -> None:
    with suppress(ValueError):  # the stream is closed or detached
        step()
