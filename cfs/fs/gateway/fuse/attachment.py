"""Mount options, readahead and unmounting, shared by both FUSE bindings.

These functions access the mount itself only where its daemon is known to respond.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import trio

from cfs.core.errors import Refused
from cfs.fs.gateway.fuse import mount_table, user_table
from cfs.net.log import LOG

READAHEAD_KIB = 4096
FUSE_CONF = Path("/etc/fuse.conf")
KERNEL_FLAGS = {"noexec": 0x8, "nosymfollow": 0x100}
"""Options that the kernel enforces without the daemon, with their flags of mount(2)."""
_MNT_FORCE, _MNT_DETACH = 1, 2
_BUSY = "Device or resource busy"

_libc = ctypes.CDLL(None, use_errno=True)


class MountOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a FUSE mount."""

    allow_other: bool = True
    read_only: bool = False
    name: str = "cfs"
    """The source name shown in the mount table."""
    root: int = 1
    """Inode of the directory that is the mount's root."""
    root_squash: bool = False
    """Map uid 0 and gid 0 to the user `nobody`."""
    noatime: bool = False
    """Reads do not update access times."""
    suid: bool = False
    """Honour set-id bits. Root on any client can then create a setuid-root program."""
    dev: bool = False
    """Honour device files, which root on any client can create."""
    exclusive: bool = False
    """No other client uses the file system, so the kernel's write-back cache is enabled."""
    renumber: bool = False
    """Report other numbers for old inodes, which are distinct in their low 32 bits."""
    control: bool = True
    """Accept the control requests of `cfs` commands."""
    group_writes: bool = False
    """Let the group of a shared directory write to its new entries; see `kernel.group_writes`."""
    kernel_flags: frozenset[str] = frozenset()
    """Mount options that the kernel enforces: keys of `KERNEL_FLAGS`."""
    signals: bool = True
    """Commit all changes and stop on SIGTERM or SIGINT.

    If False, the caller must unmount before ending the process: a mount that is cancelled together
    with the tasks behind `files` cannot commit.
    """

    def option_strings(self) -> set[str]:
        """Return the option strings for libfuse and fusermount3."""
        name = self.name.replace("\\", "\\\\").replace(",", "\\,")
        words = {"default_permissions", f"fsname={name}", "subtype=cfs"}
        words |= {"suid" if self.suid else "nosuid", "dev" if self.dev else "nodev"}
        if self.allow_other:
            words.add("allow_other")
        if self.read_only:
            words.add("ro")
        if self.noatime:
            words.add("noatime")
        return words | self.kernel_flags


def device_of(mountpoint: str) -> str | None:
    """Return a mount's `major:minor` device number without accessing the mount."""
    mount = mount_table.mount_at(mountpoint)
    return None if mount is None else mount.device


async def raise_readahead(
    mountpoint: str, device: str | None, initialized: trio.Event | None = None
) -> None:
    """Increase the kernel's readahead for a mount; an optimisation that requires root.

    The kernel sets its own value when INIT is answered. A binding that sees that reply passes
    `initialized`; for the other binding, any response from the mount proves that it was sent.
    """
    with contextlib.suppress(OSError):
        if initialized is not None:
            await initialized.wait()
        elif not await trio.to_thread.run_sync(
            call_own_mount, "os.statvfs(path)", mountpoint, abandon_on_cancel=True
        ):
            return
        if device is not None:
            knob = trio.Path(f"/sys/class/bdi/{device}/read_ahead_kb")
            await knob.write_text(str(READAHEAD_KIB))


def call_own_mount(statement: str, path: str) -> bool:
    """Run a Python statement about `path` in a child process; return whether it succeeded.

    A daemon must never call its own mount, not even from a thread. Once it has read the request,
    that thread waits uninterruptibly for the reply. If the daemon is killed then, the thread keeps
    /dev/fuse open, and the mount hangs instead of failing. A child does not hold /dev/fuse.
    """
    return run_child(statement, path, set()) == 0


def run_child(statement: str, path: str, children: set[int]) -> int:
    """Do what `call_own_mount` does, and return the exit code.

    The child's process id is in `children` from before the statement begins until it exits.
    """
    program = f"import os, sys\npath = os.fsdecode(sys.stdin.buffer.read())\n{statement}"
    with subprocess.Popen(  # noqa: S603 this interpreter and a fixed statement
        [sys.executable, "-I", "-S", "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as child:
        children.add(child.pid)
        try:
            child.communicate(os.fsencode(path))
        finally:
            children.discard(child.pid)
    return child.returncode


def is_dead(mountpoint: str) -> bool:
    """Return whether a mount's daemon has exited, so that every call fails with ENOTCONN.

    Raises OSError if the mount point is unusable. Blocks while the daemon is unresponsive.
    """
    try:
        os.stat(mountpoint)  # noqa: PTH116 a string
        os.statvfs(mountpoint)  # stat(2) may be served from the kernel's cache
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        return True
    return False


async def clear_dead_mount(mountpoint: str) -> None:
    """Detach a mount whose daemon has exited, for a binding that cannot mount over it."""
    if await trio.to_thread.run_sync(is_dead, mountpoint):
        LOG.warning("dead_mount_detached", mountpoint=mountpoint)
        with contextlib.suppress(OSError, Refused):
            await trio.to_thread.run_sync(functools.partial(detach, mountpoint, lazily=True))


def others_allowed() -> bool:
    """Return whether this process may mount with `allow_other`.

    Root always may. Other users need `user_allow_other` in /etc/fuse.conf (fusermount3(1)).
    """
    if os.geteuid() == 0:
        return True
    try:
        lines = FUSE_CONF.read_text(errors="replace").splitlines()
    except OSError:
        return False
    return any(line.partition("#")[0].strip() == "user_allow_other" for line in lines)


def detach(mountpoint: str, *, lazily: bool = False) -> None:
    """Unmount a path; with `lazily`, even if it is busy. Raises OSError, Refused.

    Unlike umount(8), this never accesses the mount, so it does not hang when the cluster is
    unreachable.
    """
    if os.geteuid() == 0:
        if _libc.umount2(os.fsencode(mountpoint), _MNT_DETACH if lazily else 0):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), mountpoint)
        if mount_table.mount_at(mountpoint) is None:
            user_table.forget(mountpoint)
        return
    command = ["fusermount3", "-u", *(["-z"] if lazily else []), "--", mountpoint]
    result = subprocess.run(  # noqa: S603 a path
        command,
        env={**os.environ, "LC_ALL": "C"},
        check=False,
        capture_output=True,
        text=True,
        errors="replace",
    )
    if result.returncode:
        stderr = result.stderr.strip()
        if stderr.endswith(_BUSY):
            raise OSError(errno.EBUSY, _BUSY, mountpoint)
        raise Refused(f"{mountpoint} was not unmounted: {stderr}")


def abort(device: str | None) -> None:
    """Abort a FUSE connection, so that blocked processes fail with ENOTCONN."""
    if device is None:
        return
    minor = device.partition(":")[2]
    try:
        Path(f"/sys/fs/fuse/connections/{minor}/abort").write_text("1")
    except FileNotFoundError:  # fusectl is not mounted; a forced unmount also aborts
        for mount in mount_table.mounts():
            if mount.device == device:
                with contextlib.suppress(OSError):
                    busy = os.open(mount.point, os.O_PATH)  # keeps the directory below covered
                    _libc.umount2(os.fsencode(mount.point), _MNT_FORCE)
                    os.close(busy)
    except OSError as error:
        LOG.warning("mount_not_aborted", device=device, error=str(error))
