"""Requests that `cfs` commands send to a mount daemon, such as to clone or restore files.

A request runs with the credentials of the user who sent it. The kernel binding receives it by
ioctl(2) (`cfs.fs.gateway.fuse.kernel.controls`) and replies in the same buffer. pyfuse3 has no
ioctl, so there the request is written to a directory's extended attribute `ATTRIBUTE`, and the same
thread reads the reply from it. The kernel lets any user set attributes in that namespace, and
identifies the user.

Requests and replies are msgpack maps. A failure is reported under the key `error`.
"""

from __future__ import annotations

import errno
import zlib
from typing import TYPE_CHECKING, Any

import msgspec

from cfs.core.api.meta import Attr, Caller
from cfs.core.api.trees import CloneTree, ControlJob
from cfs.core.errors import CfsError, FsError
from cfs.core.formats import UNREADABLE
from cfs.fs.client.numbers import identity
from cfs.fs.gateway.fuse.warmup import Part, warm_up

if TYPE_CHECKING:  # commands that send requests need not import the client
    from cfs.fs.client.files import Files

ATTRIBUTE = "system.cfs.order"
ORDER_BYTES_MAX = 8188
BITMAP_BYTES = 8000


class ControlRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A control request from a `cfs` command to a mount.

    `sync` commits all changes. `job` queries or controls a job. Otherwise the cluster clones or
    restores the tree `source` into the directory that received the request.
    """

    sync: bool = False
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
    """The source path, relative to the mount's root and without symlinks."""
    name: bytes = b""
    """The name of a clone or restore target in its directory; empty for the directory itself."""
    path: str = ""
    restore: bool = False
    remove: bool = False
    rate: int | None = None
    warm_up: tuple[Part, ...] | None = None
    """Parts of files to load into the disk cache; if present, all other fields are ignored."""


def bit_of(ino: int) -> tuple[int, int]:
    """Return the byte and the bit that stand for a directory in the reply to `compare`."""
    return divmod(zlib.crc32(b"%d %d" % identity(ino)) % (8 * BITMAP_BYTES), 8)


async def execute(
    files: Files, root: int, directory: int, caller: Caller | None, order: bytes
) -> bytes:
    """Execute a `cfs` command's request to a mount, and return the encoded result or error."""
    try:
        reply = await _execute(files, root, directory, caller, msgspec.msgpack.decode(order))
    except (CfsError, *UNREADABLE) as error:
        reply = {"error": str(error)}
    return msgspec.msgpack.encode(reply)


async def _execute(
    files: Files, root: int, directory: int, caller: Caller | None, order: Any
) -> dict[str, Any]:
    request = msgspec.convert(order, ControlRequest)
    if request.warm_up is not None:
        return msgspec.structs.asdict(await warm_up(files, directory, caller, request.warm_up))
    if request.compare or request.comparison:
        return await _compare(files, directory, request, caller)
    if request.sync:
        await files.sync()
        return {}
    if request.job and request.action:
        return await files.control_job(
            ControlJob(number=request.job, action=request.action, rate=request.rate, caller=caller)
        )
    if request.job:
        return await files.job(request.job, caller)
    source = root
    for name in request.source.split(b"/"):
        if name in {b".", b".."}:
            raise FsError(errno.EINVAL)
        if name:
            source = (await files.lookup(source, name, caller=caller)).ino
    if request.restore and (attr := await files.getattr(source)).nlink == 0 and request.name:
        return await _copy_from_trash(files, attr, directory, request.name, caller)
    return await files.take_tree(
        CloneTree(
            source=source,
            parent=directory,
            name=request.name,
            path=request.path,
            restore=request.restore,
            remove=request.remove,
            caller=caller,
            rate=request.rate,
        )
    )


async def _compare(
    files: Files, directory: int, request: ControlRequest, caller: Caller | None
) -> dict[str, Any]:
    """Answer `cfs snapshot diff`. A clear bit in `changed` marks identical subtrees."""
    from cfs.fs.gateway.fuse import comparisons  # noqa: PLC0415 - as `Files` above

    if request.comparison:
        names, after = await comparisons.page(
            files, request.comparison, directory, request.after, caller
        )
        return {"names": names, "after": after}
    number, directories = await comparisons.start(files, directory, request.compare, caller)
    bitmap = bytearray(BITMAP_BYTES)
    for byte, bit in map(bit_of, directories):
        bitmap[byte] |= 1 << bit
    return {"changed": bytes(bitmap), "comparison": number}


async def _copy_from_trash(
    files: Files, attr: Attr, directory: int, name: bytes, caller: Caller | None
) -> dict[str, Any]:
    """Restore a deleted file from the trash directly, without starting a background job.

    A job per file would be much slower.
    """
    from cfs.fs.client.tree_copy import copy_file  # noqa: PLC0415 - as `Files` above

    await copy_file(files, attr, directory, name, caller)
    return {"id": 0}
