"""Routes for volumes. None gives a tenant its token, because no role may obtain a join token."""

from __future__ import annotations

from typing import Annotated

import msgspec

from cfs.core.api import admin
from cfs.core.api.quota import UNLIMITED
from cfs.core.errors import Malformed
from cfs.fs.console.routing import Call, Input, Routes, VolumeName, shell

routes = Routes()
Limit = Annotated[int, msgspec.Meta(ge=0, le=1 << 53, description="0 removes the limit.")] | None
_OPTIONS = {
    "bytes": "quota",
    "inodes": "inodes",
    "stored_bytes": "stored",
    "operations_per_s": "operations",
    "bytes_per_s": "bandwidth",
}


class VolumeLimits(Input, frozen=True, kw_only=True):
    """A volume and its limits. Those that are left out stay as they are."""

    name: VolumeName
    bytes: Limit = None
    inodes: Limit = None
    stored_bytes: Limit = None
    operations_per_s: Limit = None
    bytes_per_s: Limit = None


def _given(request: VolumeLimits) -> dict[str, int]:
    return {name: value for name in _OPTIONS if (value := getattr(request, name)) is not None}


def _command(verb: str, request: VolumeLimits) -> str:
    options = (f" --{_OPTIONS[name]} {value or 'none'}" for name, value in _given(request).items())
    return shell(f"volume {verb}", request.name) + "".join(options)


async def _set(call: Call, request: VolumeLimits) -> admin.VolumeChanged:
    limits = {name: value or UNLIMITED for name, value in _given(request).items()}
    return await call.command(admin.VolumeSet(name=request.name, **limits))


@routes.query("/volumes", "viewer")
async def list_volumes(call: Call, _request: Input) -> admin.VolumeRows:
    """List the volumes other than the default one, with their usage and limits."""
    return await call.command(admin.VolumeList())


@routes.action("/volumes", "administrator", lambda r: _command("create", r))
async def create_volume(call: Call, request: VolumeLimits) -> admin.VolumeChanged:
    """Create a volume, unless it exists, and set its limits. A job applies the quota."""
    await call.command(admin.VolumeCreate(name=request.name))
    return await _set(call, request)


@routes.action("/volumes/limits", "administrator", lambda r: _command("set", r))
async def set_volume_limits(call: Call, request: VolumeLimits) -> admin.VolumeChanged:
    """Change the limits of a volume. A job applies the quota."""
    if not _given(request):
        raise Malformed(f"nothing to change in the volume {request.name}: give a limit")
    return await _set(call, request)
