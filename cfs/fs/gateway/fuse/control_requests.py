"""Requests that `cfs` commands send to a mount daemon, such as to clone or restore files.

`control_service` executes them. A request arrives by ioctl(2) (`kernel.controls`), and is answered
in the same buffer. If that fails with ENOTTY, the request is written to the extended attribute
`ATTRIBUTE`, and the same thread reads the reply from it. The kernel lets any user set attributes in
that namespace, and identifies the user. pyfuse3 has only this channel, and a request that changes
something must use it, because only here does the kernel refuse a read-only bind mount.

Requests and replies are msgpack maps. A failure is reported under the key `error`.
"""

from __future__ import annotations

import zlib

import msgspec

from cfs.fs.client.numbers import identity
from cfs.fs.gateway.fuse.warmup import Part

ATTRIBUTE = "system.cfs.order"
HANDLE_ATTRIBUTE = "system.cfs.handle"
"""Reading it from a file gives a short-lived proof that the reader can reach that file."""
ORDER_BYTES_MAX = 8188
BITMAP_BYTES = 8000


class ControlRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A control request from a `cfs` command to a mount.

    `sync` commits all changes. `job` queries or controls a job. Otherwise the cluster clones or
    restores the tree `source` into the directory that received the request.
    """

    sync: bool = False
    traffic: bool = False
    """With `sync`, asks for the mount's `Traffic`; an older release only syncs."""
    compare: int = 0
    """Another version of the directory, by inode number: asks where the two differ."""
    comparison: int = 0
    """The id from a reply to `compare`: asks which of the directory's names may differ."""
    after: bytes = b""
    """The cursor from the previous page of those names."""
    job: int = 0
    action: str = ""
    """The action on a background job: pause, resume, cancel or rate; empty queries progress."""
    source: bytes = b""
    """The source path, relative to the mount's root and without symlinks.

    It is used only without `handle`, and only for the machine's administrator.
    """
    handle: bytes = b""
    """The `HANDLE_ATTRIBUTE` of the source; with `job`, of a directory above the job's target."""
    name: bytes = b""
    """The name of a clone or restore target in its directory; empty for the directory itself."""
    path: str = ""
    restore: bool = False
    remove: bool = False
    class_only: bool = False
    """See `CloneTree.class_only`."""
    rate: int | None = None
    warm_up: tuple[Part, ...] | None = None
    """Parts of files to load into the disk cache; if present, all other fields are ignored."""

    @property
    def is_change(self) -> bool:
        """Whether the request starts or controls a job."""
        if self.warm_up is not None or self.compare or self.comparison or self.sync:
            return False
        return not self.job or bool(self.action)


def bit_of(ino: int) -> tuple[int, int]:
    """Return the byte and the bit that stand for a directory in the reply to `compare`."""
    return divmod(zlib.crc32(b"%d %d" % identity(ino)) % (8 * BITMAP_BYTES), 8)
