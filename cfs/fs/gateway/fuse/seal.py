"""Sealing a mount point: making the directory below a mount immutable.

While the mount is absent, at boot or after a stop, a program would write to the local disk without
an error, and the next mount would refuse the directory as not empty. The immutable attribute stops
root too, survives reboots, and does not prevent mounting. `chattr -i DIRECTORY` removes it.
"""

from __future__ import annotations

import fcntl
import os
import struct

from cfs.net.log import LOG

_FLAGS = struct.Struct("=I")
_SIZE = struct.calcsize("l") << 16
_GET_FLAGS, _SET_FLAGS = 0x8000_6601 | _SIZE, 0x4000_6602 | _SIZE
"""FS_IOC_GETFLAGS and FS_IOC_SETFLAGS: ioctl_iflags(2)."""
_IMMUTABLE = 0x10


def seal(directory: str) -> None:
    """Make an empty, unmounted mount point immutable, so that nothing is written beneath it.

    A file system without the attribute, or a missing CAP_LINUX_IMMUTABLE, is logged as a warning:
    a mount without the protection is better than none.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        (flags,) = _FLAGS.unpack(fcntl.ioctl(descriptor, _GET_FLAGS, bytes(_FLAGS.size)))
        if not flags & _IMMUTABLE:
            fcntl.ioctl(descriptor, _SET_FLAGS, _FLAGS.pack(flags | _IMMUTABLE))
    except OSError as error:
        LOG.warning("mountpoint_not_sealed", directory=directory, error=error.strerror)
    finally:
        os.close(descriptor)
