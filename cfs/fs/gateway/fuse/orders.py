"""What `cfs` commands ask of a mount, with the rights of whoever runs them: for both bindings.

The kernel binding takes an order by ioctl(2) (`cfs.fs.gateway.fuse.kernel.controls`), where one buffer goes
in and comes back. pyfuse3 has no ioctl: there the order is the value given to the extended
attribute `ATTRIBUTE` of a directory, and the answer is what the same thread then reads from it. The
kernel lets anybody set attributes of that namespace, and says who it is.

An order and its answer are msgpack maps; what goes wrong comes as `error`.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Any

import msgspec

from cfs.core.api.meta import Attr, Caller
from cfs.core.api.trees import ControlJob, TakeTree
from cfs.core.errors import CfsError, FsError
from cfs.core.formats import UNREADABLE

if TYPE_CHECKING:  # commands that give orders do without a client
    from cfs.fs.client.files import Files

ATTRIBUTE = "system.cfs.order"
ORDER_BYTES_MAX = 8188


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """An order. `sync`: commit everything; with `job`: tell how far that one is, or control it.

    Else: have the cluster make something in this directory what another tree is.
    """

    sync: bool = False
    job: int = 0
    action: str = ""
    """pause, resume, cancel, rate; empty: only tell."""
    source: bytes = b""
    """A path from the root of the mount, without links."""
    name: bytes = b""
    """In the directory; empty: that itself."""
    path: str = ""
    restore: bool = False
    remove: bool = False
    rate: int | None = None


async def carry_out(
    files: Files, root: int, directory: int, caller: Caller | None, order: bytes
) -> bytes:
    """Carry an order out on a mount whose root is `root`; give the answer. Raises nothing."""
    try:
        answer = await _answer(files, root, directory, caller, msgspec.msgpack.decode(order))
    except (CfsError, *UNREADABLE) as error:
        answer = {"error": str(error)}
    return msgspec.msgpack.encode(answer)


async def _answer(
    files: Files, root: int, directory: int, caller: Caller | None, order: Any
) -> dict[str, Any]:
    asked = msgspec.convert(order, Order)
    if asked.sync:
        await files.sync()
        return {}
    if asked.job and asked.action:
        return await files.control_job(
            ControlJob(number=asked.job, action=asked.action, rate=asked.rate, caller=caller)
        )
    if asked.job:
        return await files.job(asked.job, caller)
    source = root
    for name in asked.source.split(b"/"):
        if name in {b".", b".."}:
            raise FsError(errno.EINVAL)
        if name:
            source = (await files.lookup(source, name, caller=caller)).ino
    if asked.restore and (attr := await files.getattr(source)).nlink == 0 and asked.name:
        return await _copy_from_trash(files, attr, directory, asked.name, caller)
    return await files.take_tree(
        TakeTree(
            source=source, parent=directory, name=asked.name, path=asked.path,
            restore=asked.restore, remove=asked.remove, caller=caller, rate=asked.rate,
        )
    )  # fmt: skip


async def _copy_from_trash(
    files: Files, attr: Attr, directory: int, name: bytes, caller: Caller | None
) -> dict[str, Any]:
    """Copy a removed file here and now: a job for each would take many times as long."""
    from cfs.fs.client.tree_copy import copy_file  # noqa: PLC0415 - as `Files` above

    await copy_file(files, attr, directory, name, caller)
    return {"id": 0}
