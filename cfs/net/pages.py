"""Allocates large, page-aligned buffers: the long-lived ones in transparent huge pages.

Faulting in a huge page, and pinning it for FUSE or O_DIRECT, is far cheaper than 512 small ones.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap

_MADV_HUGEPAGE = 14  # missing from the `mmap` module of some Python builds
_new_bytearray = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)


def allocate(size: int) -> mmap.mmap:
    """Return page-aligned, zeroed memory, which is freed with its last reference."""
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # a kernel without huge pages
        memory.madvise(_MADV_HUGEPAGE)
    return memory


def uninitialized(size: int) -> memoryview:
    """Return page-aligned memory for one read. It holds old data: pass on only the filled part.

    It comes from malloc, which reuses it. Zeroing it would cost more than a direct read does.
    """
    memory = _new_bytearray(None, size + mmap.PAGESIZE)
    start = -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % mmap.PAGESIZE
    return memoryview(memory)[start : start + size]
