"""Mounts and unmounts a FUSE file system, and owns its /dev/fuse connection.

Root calls mount(2). Other users run `fusermount3`, which mounts and returns the descriptor of
/dev/fuse over a socket (SCM_RIGHTS).

However a daemon exits, its mount stays in place and every access fails with ENOTCONN. If the mount
were removed, programs would silently write to the directory below. A dead mount is either unmounted
explicitly or covered by the next mount, so that the directory below is never exposed.
(`fusermount3` refuses to cover it, so unprivileged mounts do expose the directory briefly.) The
dead mount is removed when the one on top is unmounted.

A handover (`handover`) passes the device to the new daemon. The kernel queues unread requests in
the meantime.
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
from cfs.fs.disk.descriptor import Descriptor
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
        """The file descriptor of /dev/fuse."""
        self.shared = Descriptor(device)
        """The same, for threads that may still use it when the mount ends."""
        self._beneath = {mount.device for mount in mount_table.stack(self.path)[:-1]}
        """Device numbers of the disconnected FUSE mounts hidden beneath this mount."""
        if guard is not None:
            _dismiss(guard)

    def descriptors(self) -> tuple[int, ...]:
        """Return the file descriptors that a successor daemon needs to serve the mount."""
        return (self.device,)

    def write_back(self) -> None:
        """Start the write-back of dirty pages to this mount, which must still be served.

        Submounts are synced and unmounted first, because one may be backed by a file in this mount.
        """
        for path in (*(mount.point for mount in mount_table.below(self.path)), self.path):
            with contextlib.suppress(OSError):
                if not call_own_mount(_SYNCFS, path):
                    call_own_mount(_SYNCFS, path)  # a SIGTERM to all processes may have hit it
            if path != self.path:
                with contextlib.suppress(OSError, Refused):
                    detach(path, lazily=True)

    def leave(self) -> None:
        """Close the FUSE connection, so that further accesses fail with ENOTCONN.

        If the mount has been unmounted, the dead mounts beneath it are removed too.
        """
        with contextlib.suppress(OSError):
            self.shared.close()
        while (top := mount_table.mount_at(self.path)) and top.device in self._beneath:
            self._beneath.remove(top.device)
            with contextlib.suppress(OSError, Refused):
                detach(self.path, lazily=True)

    def unmount(self) -> None:
        """Close the FUSE connection, and unmount if the mount is still attached."""
        top = mount_table.mount_at(self.path)
        if top is not None and top.device not in self._beneath:
            self._beneath.add(top.device)
        self.leave()


def _dismiss(guard: int) -> None:
    """Stop an older mount daemon's unmount-on-exit helper process without unmounting.

    Such a daemon hands over the pipe to that process. A newline on the pipe makes the process exit.
    """
    with contextlib.suppress(OSError):
        os.write(guard, b"\n")
        os.close(guard)


def attach(path: str, options: MountOptions) -> Mountpoint:
    """Mount at `path`, on top of a dead mount if there is one. Raises OSError, Refused."""
    path = mount_table.resolved(path)
    while len(mount_table.stack(path)) > 1 and is_dead(path):
        detach(path, lazily=True)  # one dead mount is enough to cover the directory below
    device = _mount(path, options) if os.geteuid() == 0 else _run_fusermount(path, options)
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
    """Return the file type that the mount's root must have."""
    try:
        return stat.S_IFMT(Path(path).stat().st_mode)
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        return stat.S_IFDIR  # a dead mount


def _mount_2(name: str, path: str, flags: int, words: str) -> None:
    result = _libc.mount(
        os.fsencode(name), os.fsencode(path), b"fuse.cfs", ctypes.c_ulong(flags), os.fsencode(words)
    )
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), path)


def _run_fusermount(path: str, options: MountOptions) -> int:
    if is_dead(path):
        detach(path, lazily=True)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        command = [_FUSERMOUNT, "-o", ",".join(sorted(options.option_strings())), "--", path]
        result = subprocess.run(  # noqa: S603 fixed words and a path
            command,
            env={**os.environ, "_FUSE_COMMFD": str(theirs.fileno())},
            check=False,
            pass_fds=(theirs.fileno(),),
            capture_output=True,
            text=True,
            errors="replace",
        )
        theirs.close()
        if result.returncode:
            raise Refused(f"{path} was not mounted: {result.stderr.strip()}")
        _, descriptors, _, _ = socket.recv_fds(ours, 1, 1)
    if not descriptors:
        raise Refused(f"{path} was not mounted: {_FUSERMOUNT} sent no descriptor")
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]
