"""Confines an index process, in case SQL escapes from DuckDB's own limits.

The process has the metadata node's user id, which can read the master key. Landlock limits it to
the index directory and to reading libraries, and denies access to the memory of other processes. A
seccomp filter denies sockets and truncate(2), which the Landlock of Linux 6.1 does not cover.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import platform
import struct
import sys
from pathlib import Path

_LIBRARIES = ("/lib", "/lib64", "/usr/lib", "/usr/share/zoneinfo")
_RESOURCE_LIMITS = ("/proc/self", "/sys/fs/cgroup", "/sys/devices/system/cpu")
"""Where DuckDB finds the available memory and CPUs."""

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_GET_VERSION = _RULE_PATH_BENEATH = 1
_ALL = (1 << 13) - 1
_READ = 1 << 2 | 1 << 3
_WRITE = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 7 | 1 << 8
"""Write, create and remove regular files and directories."""

_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _MODE_FILTER = 22, 38, 2
_LOAD, _IF_EQUAL, _IF_AT_LEAST, _RETURN = 0x20, 0x15, 0x35, 0x06
_NUMBER_AT, _ARCHITECTURE_AT, _X32_CALLS = 0, 4, 1 << 30
_ALLOW, _DENY = 0x7FFF_0000, 0x0005_0000 | errno.EACCES
_DENIED = {
    "x86_64": (0xC000_003E, (41, 53, 76, 425)),
    "aarch64": (0xC000_00B7, (198, 199, 45, 425)),
}
"""Each machine's audit code, and its numbers of socket, socketpair, truncate and io_uring_setup."""

_libc = ctypes.CDLL(None, use_errno=True)


def confine(directory: Path) -> list[str]:
    """Confine this thread and those that it starts; return the mechanisms that are unavailable."""
    _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    applied = {"Landlock": _restrict_files(directory), "seccomp": _filter_calls()}
    return [name for name, done in applied.items() if not done]


def _restrict_files(directory: Path) -> bool:
    if not _has_landlock():
        return False
    places = (*sys.path, str(Path(__file__).parents[2]), *_LIBRARIES, *_RESOURCE_LIMITS)
    readable = {Path(place).resolve() for place in places} - set(directory.resolve().parents)
    ruleset = _call("syscall", _CREATE_RULESET, struct.pack("Q", _ALL), 8, 0)
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, ruleset)
        for path, rights in (dict.fromkeys(readable, _READ) | {directory: _READ | _WRITE}).items():
            with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                # It stays open, because a rule belongs to an inode: once /proc/self has left the
                # dentry cache it gets a new one, and DuckDB aborts if it cannot read there.
                descriptor = os.open(path, os.O_PATH | os.O_DIRECTORY)
                rule = struct.pack("=Qi", rights, descriptor)
                _call("syscall", _ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0)
        _call("syscall", _RESTRICT_SELF, ruleset, 0)
    return True


def _has_landlock() -> bool:
    """Ask in a child process, because the systemd unit of an earlier release kills the caller."""
    child = os.fork()
    if child == 0:
        with contextlib.suppress(OSError):
            _call("syscall", _CREATE_RULESET, 0, 0, _GET_VERSION)
            os._exit(0)
        os._exit(1)
    return os.waitpid(child, 0)[1] == 0


def _filter_calls() -> bool:
    if platform.machine() not in _DENIED:
        return False
    architecture, numbers = _DENIED[platform.machine()]
    deny = (_RETURN, 0, 0, _DENY)
    # An instruction is its operation, how many to skip if true and if false, and its operand.
    program = [(_LOAD, 0, 0, _ARCHITECTURE_AT), (_IF_EQUAL, 1, 0, architecture), deny]
    program += [(_LOAD, 0, 0, _NUMBER_AT), (_IF_AT_LEAST, 0, 1, _X32_CALLS), deny]
    for number in numbers:
        program += [(_IF_EQUAL, 0, 1, number), deny]
    program.append((_RETURN, 0, 0, _ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    try:
        _call("prctl", _PR_SET_SECCOMP, _MODE_FILTER, header, 0, 0)
    except OSError:
        return False
    return True


def _call(function: str, *arguments: int | bytes) -> int:
    words = (ctypes.c_long(one) if isinstance(one, int) else one for one in arguments)
    result: int = getattr(_libc, function)(*words)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
