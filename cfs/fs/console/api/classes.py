"""Routes for storage classes."""

from __future__ import annotations

from typing import Annotated

import msgspec

from cfs.core.api import admin
from cfs.core.api.root import ClassStatus
from cfs.fs.console.routing import Call, FilePath, Input, Routes, shell
from cfs.fs.display.classes import DiskRow, disk_rows
from cfs.fs.display.escaping import quoted

routes = Routes()


class Assignment(Input, frozen=True, kw_only=True):
    """A directory, and the name of a storage class."""

    path: FilePath
    name: Annotated[str, msgspec.Meta(pattern="^[a-z0-9][a-z0-9_-]*$", max_length=24)]


class Classes(msgspec.Struct, frozen=True, kw_only=True):
    """The storage classes and the disks. `use` is null for a viewer, since it has paths."""

    classes: tuple[ClassStatus, ...]
    disks: list[DiskRow]
    use: admin.ClassUse | None


def _assign_command(request: Assignment) -> str:
    return f"{shell('class assign', detach=True, path=request.path)} {quoted(request.name)}"


@routes.query("/classes", "viewer")
async def list_classes(call: Call, _request: Input) -> Classes:
    """List the storage classes with their space and directories, and the class of every disk."""
    status = await call.cluster.status()
    use = (
        await call.command(admin.ClassUsage()) if status.classes and call.may("operator") else None
    )
    return Classes(classes=status.classes, disks=disk_rows(status), use=use)


@routes.action("/classes/assign", "administrator", _assign_command)
async def assign_class(call: Call, request: Assignment) -> admin.JobId:
    """Set a directory's storage class, and start a job that moves its data."""
    return await call.command(admin.ClassAssign(path=request.path, name=request.name))
