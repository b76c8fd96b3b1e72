"""How a mount is attached to the machine, whichever binding serves it: options, device, its end.

Nothing here asks the mount itself anything, except where its daemon is known to answer.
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
    """How to mount."""

    allow_other: bool = True
    read_only: bool = False
    name: str = "cfs"
    """Shown as the device in the mount table."""
    root: int = 1
    """Inode of the directory that is the mount's root."""
    root_squash: bool = False
    """User 0 and group 0 are nobody's here."""
    noatime: bool = False
    """Reading moves no access time."""
    suid: bool = False
    """Programs here may run as their owner. Root of any client can make one that is root's."""
    dev: bool = False
    """Device files here are devices, likewise."""
    exclusive: bool = False
    """Nobody else has the file system: the kernel may write back in its own time."""
    kernel_flags: frozenset[str] = frozenset()
    """Keys of `KERNEL_FLAGS`."""
    signals: bool = True
    """End on SIGTERM and SIGINT, everything committed. Without it whoever ends the process
    must unmount first: cancelled together with what `files` runs on, the mount cannot commit."""

    def words(self) -> set[str]:
        """Give the options in the words of libfuse and fusermount3."""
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
    """Give `major:minor` of a mount without asking the mount itself."""
    found = mount_table.mount_at(mountpoint)
    return None if found is None else found.device


async def raise_readahead(
    mountpoint: str, device: str | None, initialized: trio.Event | None = None
) -> None:
    """Let the kernel read ahead in large requests; only root may, and it is only faster.

    The kernel sets its own figure at the reply to INIT. A binding that sees that reply passes
    `initialized`; for the other one, an answer from the mount proves that it was sent.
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
    program = f"import os, sys; path = sys.argv[1]; {statement}"
    quiet = subprocess.DEVNULL
    done = subprocess.run(  # noqa: S603 this interpreter and a fixed statement
        [sys.executable, "-I", "-S", "-c", program, path],
        stdin=quiet, stdout=quiet, stderr=quiet, check=False, start_new_session=True,
    )  # fmt: skip
    return done.returncode == 0


def is_dead(mountpoint: str) -> bool:
    """Tell whether a mount's process has ended: it answers ENOTCONN to everything.

    Raises OSError when there is nothing to mount on. One whose process is silent keeps the caller.
    """
    try:
        os.stat(mountpoint)  # noqa: PTH116 a string
        os.statvfs(mountpoint)  # the kernel may remember what stat(2) tells
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        return True
    return False


async def clear_dead_mount(mountpoint: str) -> None:
    """Detach a mount whose process has ended; for a binding that cannot mount upon it."""
    if await trio.to_thread.run_sync(is_dead, mountpoint):
        LOG.warning("dead_mount_detached", mountpoint=mountpoint)
        with contextlib.suppress(OSError, Refused):
            await trio.to_thread.run_sync(functools.partial(detach, mountpoint, lazily=True))


def others_allowed() -> bool:
    """Tell whether a mount made by this process may be open to other users.

    Root's may; anybody else's where /etc/fuse.conf says `user_allow_other` (fusermount3(1)).
    """
    if os.geteuid() == 0:
        return True
    try:
        lines = FUSE_CONF.read_text(errors="replace").splitlines()
    except OSError:
        return False
    return any(line.partition("#")[0].strip() == "user_allow_other" for line in lines)


def detach(mountpoint: str, *, lazily: bool = False) -> None:
    """Take a mount out of the tree; `lazily`: also one in use. Raises OSError, Refused.

    It asks the mount nothing, as umount(8) does, which hangs while the cluster is silent.
    """
    if os.geteuid() == 0:
        if _libc.umount2(os.fsencode(mountpoint), _MNT_DETACH if lazily else 0):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), mountpoint)
        if mount_table.mount_at(mountpoint) is None:
            user_table.forget(mountpoint)
        return
    command = ["fusermount3", "-u", *(["-z"] if lazily else []), "--", mountpoint]
    done = subprocess.run(  # noqa: S603 a path
        command, env={**os.environ, "LC_ALL": "C"}, check=False, capture_output=True, text=True,
        errors="replace",
    )  # fmt: skip
    if done.returncode:
        said = done.stderr.strip()
        if said.endswith(_BUSY):
            raise OSError(errno.EBUSY, _BUSY, mountpoint)
        raise Refused(f"{mountpoint} was not unmounted: {said}")


def abort(device: str | None) -> None:
    """Break the connection to the kernel: whoever waits in it gets ENOTCONN."""
    if device is None:
        return
    minor = device.partition(":")[2]
    try:
        Path(f"/sys/fs/fuse/connections/{minor}/abort").write_text("1")
    except FileNotFoundError:  # the control file system is not mounted: by force it works, too
        for mount in mount_table.mounts():
            if mount.device == device:
                _libc.umount2(os.fsencode(mount.point), _MNT_FORCE)
    except OSError as error:
        LOG.warning("mount_not_aborted", device=device, error=str(error))
