"""A smoke test of a mount: write data, fsync it and read it back."""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path

TEST_BYTES = 1 << 20
"""Size of the test file: large enough to be stored in a segment instead of inline."""


def smoke_test(mountpoint: Path) -> str:
    """Test a mount by writing and reading back a temporary file; return a summary line."""
    content = os.urandom(TEST_BYTES)
    began = time.monotonic()
    try:
        with tempfile.TemporaryFile(dir=mountpoint, buffering=0) as file:
            file.write(content)
            os.fsync(file.fileno())
            written = time.monotonic()
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            same = os.pread(file.fileno(), TEST_BYTES, 0) == content
            read = time.monotonic()
    except OSError as error:
        return f"the smoke test failed: {error.strerror}; see cfs status"
    if not same:
        return "the smoke test failed: the data read differs from the data written"
    return (
        f"tested: {TEST_BYTES >> 20} MiB stored in {1000 * (written - began):.0f} ms, "
        f"read back in {1000 * (read - written):.0f} ms"
    )
