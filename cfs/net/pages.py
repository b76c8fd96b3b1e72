"""Allocates large, long-lived buffers in transparent huge pages.

Faulting in a huge page, and pinning it for FUSE or O_DIRECT, is far cheaper than 512 small ones.
"""

from __future__ import annotations

import contextlib
import mmap

_MADV_HUGEPAGE = 14  # missing from the `mmap` module of some Python builds


def allocate(size: int) -> mmap.mmap:
    """Return page-aligned, zeroed memory, which is freed with its last reference."""
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # a kernel without huge pages
        memory.madvise(_MADV_HUGEPAGE)
    return memory
