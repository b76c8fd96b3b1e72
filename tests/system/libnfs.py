"""A ctypes binding of libnfs 4 and 5, an NFS and NLM client that we did not write."""

import contextlib
import ctypes
import ctypes.util
import functools
import os
import select
import struct
import time
from ctypes import POINTER, Structure, byref, c_char_p, c_int, c_uint32, c_uint64, c_void_p
from typing import NamedTuple

TIMEOUT_S = 120
GRANTED, DENIED = 0, 1
_NLM, _NSM = (100_021, 4), (100_024, 1)
_Callback = ctypes.CFUNCTYPE(None, c_void_p, c_int, c_void_p, c_void_p)


class Stat(NamedTuple):
    dev: int
    ino: int
    mode: int
    nlink: int
    uid: int
    gid: int
    rdev: int
    size: int
    blksize: int
    blocks: int
    atime: int
    mtime: int


class _Bytes(Structure):
    _fields_ = (("length", c_uint32), ("data", c_void_p))


class _Entry(Structure):
    _fields_ = (("next", c_void_p), ("name", c_char_p))


class _Lock(Structure):
    _fields_ = (
        ("host", c_char_p),
        ("file", _Bytes),
        ("owner", c_char_p),
        ("pid", c_uint32),
        ("start", c_uint64),
        ("length", c_uint64),
    )


class _LockArguments(Structure):
    _fields_ = (
        ("cookie", _Bytes),
        ("block", c_uint32),
        ("exclusive", c_uint32),
        ("lock", _Lock),
        ("reclaim", c_uint32),
        ("state", c_int),
    )


class _UnlockArguments(Structure):
    _fields_ = (("cookie", _Bytes), ("lock", _Lock))


class _LockResults(Structure):
    _fields_ = (("cookie", _Bytes), ("status", c_int))


class _Notification(Structure):
    _fields_ = (("host", c_char_p), ("state", c_int))


@functools.cache
def _library():
    library = ctypes.CDLL(ctypes.util.find_library("nfs"))  # a dependency of libnfs-utils
    library.nfs_init_context.restype = library.rpc_init_context.restype = c_void_p
    library.nfs_get_error.restype = c_char_p
    library.nfs_readdir.restype = POINTER(_Entry)
    library.nfs_get_fh.restype = POINTER(_Bytes)
    return library


class Client(contextlib.AbstractContextManager):
    """One user's mount. `client.mkdir("/a")` calls `nfs_mkdir`, and raises OSError if it fails."""

    def __init__(self, server, path, uid):
        library = _library()
        self._context = c_void_p(library.nfs_init_context())
        for name, value in {"uid": uid, "gid": uid, "dircache": 0, "autoreconnect": -1}.items():
            getattr(library, f"nfs_set_{name}")(self._context, value)
        library.nfs_set_timeout(self._context, TIMEOUT_S * 1000)
        self.mount(server, path)

    def __exit__(self, *_error):
        _library().nfs_destroy_context(self._context)

    def __getattr__(self, name):
        def call(*arguments):
            encoded = [os.fsencode(a) if isinstance(a, str) else a for a in arguments]
            result = getattr(_library(), f"nfs_{name}")(self._context, *encoded)
            if result < 0:
                raise OSError(-result, f"{name}: {_library().nfs_get_error(self._context)}")
            return result

        return call

    @contextlib.contextmanager
    def opened(self, path, flags=os.O_RDONLY, mode=0o644):
        file = c_void_p()
        if flags & os.O_CREAT:
            self.create(path, flags, mode, byref(file))
        else:
            self.open(path, flags, byref(file))
        try:
            yield file
        finally:
            self.close(file)

    def put(self, path, data, flags=os.O_CREAT, mode=0o644):
        with self.opened(path, os.O_WRONLY | flags, mode) as file:
            assert self.pwrite(file, c_uint64(0), c_uint64(len(data)), data) == len(data)

    def get(self, path):
        buffer = ctypes.create_string_buffer(self.stat(path).size + 1)
        with self.opened(path) as file:
            count = self.pread(file, c_uint64(0), c_uint64(len(buffer)), buffer)
        return buffer.raw[:count]

    def stat(self, path):
        buffer = ctypes.create_string_buffer(256)
        self.lstat64(path, buffer)
        return Stat(*struct.unpack_from("12Q", buffer))

    def names(self, path):
        directory, names = c_void_p(), []
        self.opendir(path, byref(directory))
        while entry := _library().nfs_readdir(self._context, directory):
            names.append(os.fsdecode(entry.contents.name))
        _library().nfs_closedir(self._context, directory)
        return sorted(names)

    def handle(self, path):
        with self.opened(path) as file:
            handle = _library().nfs_get_fh(file).contents
            return ctypes.string_at(handle.data, handle.length)


class Locker:
    """The lock manager of one client machine. It repeats calls that fail, as a hard mount does."""

    def __init__(self, server, host):
        self._server, self._host, self.boot = server.encode(), host.encode(), 1

    def lock(self, handle, start=0, length=0, *, exclusive=True):
        lock = self._describe(handle, start, length)
        arguments = _LockArguments(exclusive=exclusive, lock=lock, state=self.boot)
        return self._call(_NLM, "nlm4_lock", arguments)

    def unlock(self, handle, start=0, length=0):
        arguments = _UnlockArguments(lock=self._describe(handle, start, length))
        assert self._call(_NLM, "nlm4_unlock", arguments) == GRANTED

    def announce_boot(self):
        self._call(_NSM, "nsm1_notify", _Notification(self._host + b".example", self.boot))

    def _describe(self, handle, start, length):
        file = _Bytes(len(handle), ctypes.cast(handle, c_void_p))
        return _Lock(self._host, file, b"owner", 7, start, length)

    def _call(self, program, name, arguments):
        deadline = time.monotonic() + TIMEOUT_S
        while (status := self._attempt(program, name, arguments)) is None:
            assert time.monotonic() < deadline, f"{name} was not answered"
            time.sleep(0.2)
        return status

    def _attempt(self, program, name, arguments):
        library, outcome = _library(), []
        rpc = c_void_p(library.rpc_init_context())

        @_Callback
        def answered(_rpc, failed, data, _private):
            if failed:
                outcome.append(None)
            else:
                outcome.append(_LockResults.from_address(data).status if program == _NLM else 0)

        @_Callback
        def connected(_rpc, failed, _data, _private):
            if failed or getattr(library, f"rpc_{name}_async")(
                rpc, answered, byref(arguments), None
            ):
                outcome.append(None)

        failed = library.rpc_connect_program_async(rpc, self._server, *program, connected, None)
        while not failed and not outcome:
            poll = select.poll()
            poll.register(library.rpc_get_fd(rpc), library.rpc_which_events(rpc))
            events = poll.poll(15_000)
            failed = not events or library.rpc_service(rpc, events[0][1]) < 0
        library.rpc_destroy_context(rpc)
        return outcome[0] if outcome else None
