"""Linux AIO and io_uring, one request at a time, and other calls that Python lacks.

Each function returns the call's result or raises OSError.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import platform
import struct

_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.syscall.restype = ctypes.c_long
_AIO = {"x86_64": (206, 209, 208)}.get(platform.machine(), (0, 2, 4))
_URING_SETUP, _URING_ENTER, _SQES = 425, 426, 0x10000000


def _syscall(*arguments):
    while (result := _LIBC.syscall(*map(ctypes.c_long, arguments))) < 0:
        if ctypes.get_errno() != errno.EINTR:  # closing a ring interrupts the next wait
            return _checked(-ctypes.get_errno())
    return result


def _checked(result):
    if result < 0:
        raise OSError(-result, os.strerror(-result))
    return result


def _address(buffer):
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def aio(kind, fd, buffer, offset, flags):
    """Read, write or fsync with Linux AIO; `flags` are those of pwritev2(2)."""
    setup, submit, wait = _AIO
    if os.getpid() not in _contexts:  # destroying a context takes tens of milliseconds
        context = bytearray(8)
        _syscall(setup, 1, _address(context))
        _contexts[os.getpid()] = struct.unpack("Q", context)[0]
    opcode = ("read", "write", "fsync").index(kind)
    data = (_address(buffer), len(buffer), offset) if buffer else (0, 0, 0)
    request = bytearray(struct.pack("QIIHhIQQqQII", 0, 0, flags, opcode, 0, fd, *data, 0, 0, 0))
    requests, event = bytearray(struct.pack("Q", _address(request))), bytearray(32)
    _syscall(submit, _contexts[os.getpid()], 1, _address(requests))
    _syscall(wait, _contexts[os.getpid()], 1, 1, _address(event), 0)
    return _checked(struct.unpack("QQqq", event)[2])


_contexts: dict[int, int] = {}


def uring(kind, fd, buffer, offset, flags):
    """Read, write or fsync with io_uring; `flags` are those of pwritev2(2)."""
    parameters = bytearray(120)
    ring = _syscall(_URING_SETUP, 1, _address(parameters))
    try:
        tail, array = (struct.unpack_from("I", parameters, at)[0] for at in (44, 64))
        completions = struct.unpack_from("I", parameters, 100)[0]
        opcode = {"read": 22, "write": 23, "fsync": 3}[kind]
        data = (offset, _address(buffer), len(buffer)) if buffer else (0, 0, 0)
        with (
            mmap.mmap(ring, max(array + 4, completions + 16)) as queues,
            mmap.mmap(ring, 64, offset=_SQES) as entry,
        ):
            struct.pack_into("BBHiQQII", entry, 0, opcode, 0, 0, fd, *data, flags)
            struct.pack_into("I", queues, tail, 1)
            _syscall(_URING_ENTER, ring, 1, 0, 0, 0, 0)
            while not struct.unpack_from("I", queues, struct.unpack_from("I", parameters, 84)[0])[
                0
            ]:
                _syscall(_URING_ENTER, ring, 0, 1, 1, 0, 0)
            return _checked(struct.unpack_from("i", queues, completions + 8)[0])
    finally:
        os.close(ring)


def vectored(kind, fd, buffer, offset, flags):
    """Read, write or fsync with preadv2(2), pwritev2(2) or fsync(2)."""
    if kind == "fsync":
        os.fsync(fd)
        return 0
    half = len(buffer) // 2
    parts = [memoryview(buffer)[:half], memoryview(buffer)[half:]]
    return (os.preadv if kind == "read" else os.pwritev)(fd, parts, offset, flags)


def interfaces():
    """Return the functions above that this kernel permits."""
    parameters = bytearray(120)
    try:
        os.close(_syscall(_URING_SETUP, 1, _address(parameters)))
    except OSError:
        return [vectored, aio]
    return [vectored, aio, uring]
