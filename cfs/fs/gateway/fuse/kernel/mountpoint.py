"""A mount point and the connection behind it: made, left behind, taken away.

Root calls mount(2); anybody else asks `fusermount3`, which mounts and sends the descriptor of
/dev/fuse back over a socket (SCM_RIGHTS).

A daemon that ends, however it does, leaves its mount behind, and the kernel answers every program
there ENOTCONN. Were it taken away, what programs write next would land in the directory below,
without an error. Only who unmounts it takes it away, or the next mount, which goes on top: at no
moment is the directory below open. (`fusermount3` refuses that, so mounts of users have such a
moment.) The dead mount beneath goes when the one on top is unmounted.

A mount that is handed to another process (`door`) takes along the device. The kernel keeps requests
that nobody has read meanwhile.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import socket
import stat
import subprocess
from pathlib import Path

from cfs.core.errors import Refused
from cfs.fs.gateway.fuse import mount_table
from cfs.fs.gateway.fuse.attachment import (
    KERNEL_FLAGS,
    MountOptions,
    call_own_mount,
    detach,
    is_dead,
)

DEVICE = "/dev/fuse"
_MS_RDONLY, _MS_NOSUID, _MS_NODEV, _MS_NOATIME = 1, 2, 4, 1024
_FUSERMOUNT = "fusermount3"
_SYNCFS = "import ctypes; ctypes.CDLL(None).syncfs(os.open(path, os.O_RDONLY))"

_libc = ctypes.CDLL(None, use_errno=True)


class Mountpoint:
    """A mount that this process serves."""

    def __init__(self, path: str, device: int, *, guard: int | None = None) -> None:
        self.path = mount_table.resolved(path)
        self.device = device
        """The open /dev/fuse."""
        self._beneath = {mount.device for mount in mount_table.stack(self.path)[:-1]}
        """Dead mounts that this one was put upon."""
        if guard is not None:
            _dismiss(guard)

    def descriptors(self) -> tuple[int, ...]:
        """Give what another process needs to go on with the mount."""
        return (self.device,)

    def write_back(self) -> None:
        """Have the kernel write back all that belongs into this mount, which is to be served still.

        What is mounted below it is taken away: a file system that lies on one of its files is
        written back to that.
        """
        for path in (*(mount.point for mount in mount_table.below(self.path)), self.path):
            with contextlib.suppress(OSError):
                if not call_own_mount(_SYNCFS, path):
                    call_own_mount(_SYNCFS, path)  # a SIGTERM to all processes may have hit it
            if path != self.path:
                with contextlib.suppress(OSError, Refused):
                    detach(path, lazily=True)

    def leave(self) -> None:
        """End the connection: whoever uses the mount gets ENOTCONN from now on.

        When somebody has unmounted it, the dead mounts beneath go, too.
        """
        with contextlib.suppress(OSError):
            os.close(self.device)
        while (top := mount_table.mount_at(self.path)) and top.device in self._beneath:
            self._beneath.remove(top.device)
            with contextlib.suppress(OSError, Refused):
                detach(self.path, lazily=True)

    def unmount(self) -> None:
        """End the connection, and take the mount out of the tree if it is there still."""
        there = mount_table.mount_at(self.path)
        if there is not None and there.device not in self._beneath:
            self._beneath.add(there.device)
        self.leave()


def _dismiss(guard: int) -> None:
    """Let go the process that would take the mount away when this one ends.

    A daemon of a version that has one hands its pipe over; a line there means that it may go.
    """
    with contextlib.suppress(OSError):
        os.write(guard, b"\n")
        os.close(guard)


def attach(path: str, options: MountOptions) -> Mountpoint:
    """Mount; upon a dead mount where there is one. Raises OSError, Refused."""
    path = mount_table.resolved(path)
    while len(mount_table.stack(path)) > 1 and is_dead(path):
        detach(path, lazily=True)  # one that is dead is enough to keep the directory below shut
    device = _mount(path, options) if os.geteuid() == 0 else _ask_fusermount(path, options)
    os.set_blocking(device, False)
    return Mountpoint(path, device)


def _mount(path: str, options: MountOptions) -> int:
    device = os.open(DEVICE, os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        words = [f"fd={device}", f"rootmode={_kind(path):o}", f"user_id={os.getuid()}"]
        words += [f"group_id={os.getgid()}", "default_permissions"]
        if options.allow_other:
            words.append("allow_other")
        flags = _MS_RDONLY if options.read_only else 0
        flags |= _MS_NOATIME if options.noatime else 0
        flags |= 0 if options.suid else _MS_NOSUID
        flags |= 0 if options.dev else _MS_NODEV
        flags |= sum(KERNEL_FLAGS[name] for name in options.kernel_flags)
        _mount_2(options.name, path, flags, ",".join(words))
    except BaseException:
        os.close(device)
        raise
    return device


def _kind(path: str) -> int:
    """Give the type that the mount's root must have."""
    try:
        return stat.S_IFMT(Path(path).stat().st_mode)
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        return stat.S_IFDIR  # a dead mount


def _mount_2(name: str, path: str, flags: int, words: str) -> None:
    done = _libc.mount(
        os.fsencode(name), os.fsencode(path), b"fuse.cfs", ctypes.c_ulong(flags), os.fsencode(words)
    )
    if done:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), path)


def _ask_fusermount(path: str, options: MountOptions) -> int:
    if is_dead(path):
        detach(path, lazily=True)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        command = [_FUSERMOUNT, "-o", ",".join(sorted(options.words())), "--", path]
        done = subprocess.run(  # noqa: S603 fixed words and a path
            command, env={**os.environ, "_FUSE_COMMFD": str(theirs.fileno())}, check=False,
            pass_fds=(theirs.fileno(),), capture_output=True, text=True,
        )  # fmt: skip
        theirs.close()
        if done.returncode:
            raise Refused(f"{path} was not mounted: {done.stderr.strip()}")
        _, descriptors, _, _ = socket.recv_fds(ours, 1, 1)
    if not descriptors:
        raise Refused(f"{path} was not mounted: {_FUSERMOUNT} sent no descriptor")
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]
