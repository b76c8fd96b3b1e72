"""Keeps the slow steps of a build in `$XDG_CACHE_HOME/cfs/dist`, which may be deleted when idle."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

ENTRIES_MAX = 4
"""How many results of each kind are kept; the least recently used ones are deleted."""


@contextmanager
def locked(kind: str) -> Iterator[Path]:
    """Yield the cache's directory for a kind of result, and exclude other builds from it."""
    directory = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "cfs/dist", kind)
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield directory


def cached(kind: str, inputs: Iterable[str], build: Callable[[Path], None]) -> Path:
    """Return a directory that is named after a digest of its inputs. Callers must not change it.

    If it is missing, `build` fills an empty directory.
    """
    digest = hashlib.sha256("\n".join(inputs).encode()).hexdigest()[:16]
    with locked(kind) as directory:
        complete, partial = directory / digest, directory / "partial"
        if not complete.exists():
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            partial.chmod(0o755)
            build(partial)
            partial.rename(complete)
        complete.touch()
        for old in sorted(directory.glob("*/"), key=os.path.getmtime)[:-ENTRIES_MAX]:
            shutil.rmtree(old)
    return complete
