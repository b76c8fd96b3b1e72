"""Routes for top consumers, contention, cost, the capacity forecast and backups."""

from __future__ import annotations

import msgspec

from cfs.core.api import admin, reports
from cfs.core.errors import NotFound, Refused
from cfs.core.ids import DEFAULT_VOLUME
from cfs.fs.console.routing import Call, FilePath, Input, Routes

routes = Routes()
ROWS_MAX = 40


class Directory(Input, frozen=True, kw_only=True):
    """A directory tree."""

    path: FilePath = "/"


class OptionalPath(Input, frozen=True, kw_only=True):
    """A file or directory, or none."""

    path: FilePath | msgspec.UnsetType = msgspec.UNSET


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """The largest subdirectories and users; both are null while the index is being built."""

    directories: reports.Consumers | None
    users: reports.Consumers | None
    user_names: dict[str, str] = {}
    """The names of the default volume's users that S3 or the console's machine knows, by uid."""


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """The cost report, or the reason why there is none."""

    report: reports.CostReport | None
    reason: str = ""


class Forecast(msgspec.Struct, frozen=True, kw_only=True):
    """The capacity forecast, or the reason why there is none."""

    report: reports.ForecastReport | None
    reason: str = ""


@routes.query("/usage", "operator")
async def get_usage(call: Call, request: Directory) -> Usage:
    """Get the 40 largest subdirectories and users of a directory, from the index."""
    try:
        directories = await call.command(admin.TopDirs(path=request.path, limit=ROWS_MAX))
        users = await call.command(admin.TopUsers(path=request.path, limit=ROWS_MAX))
    except Refused as error:
        if not str(error).startswith(reports.BUILDING):
            raise
        return Usage(directories=None, users=None)
    names = await call.cluster.user_names((int(row.name) for row in users.rows), DEFAULT_VOLUME)
    return Usage(directories=directories, users=users, user_names=names)


@routes.query("/contention", "operator")
async def get_contention(call: Call, request: OptionalPath) -> admin.SharedFiles:
    """Get the clients that hold and want a path, or the 20 most contended paths.

    No lease is recalled.
    """
    return await call.command(admin.Contention(path=request.path or ""))


@routes.query("/cost", "operator")
async def get_cost(call: Call, request: Directory) -> Cost:
    """Get the cost by component, user and directory, and the state of the budgets."""
    try:
        return Cost(report=await call.command(admin.Cost(path=request.path, limit=ROWS_MAX)))
    except (NotFound, Refused) as error:
        return Cost(report=None, reason=str(error))


@routes.query("/forecast", "viewer")
async def get_forecast(call: Call, _request: Input) -> Forecast:
    """Get the history of used space, and when the cluster will be full."""
    try:
        return Forecast(report=await call.command(admin.Forecast()))
    except Refused as error:
        return Forecast(report=None, reason=str(error))


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """A backup destination. `taken_ms` and `every_s` are 0 without a backup or a schedule."""

    location: str
    taken_ms: int
    every_s: int
    stale: bool
    running: bool
    failing: bool
    error: str


class Backups(msgspec.Struct, frozen=True, kw_only=True):
    """The backup destinations, and whether a restore is unfinished."""

    destinations: list[Backup]
    restoring: bool


@routes.query("/backups", "viewer")
async def list_backups(call: Call, _request: Input) -> Backups:
    """List the backup destinations and the age of their latest backups."""
    status = await call.command(admin.BackupStatus())
    destinations = [
        Backup(
            location=d.location,
            taken_ms=d.taken_ms,
            every_s=d.every_s,
            stale=d.stale,
            running=d.running,
            failing=bool(d.error),
            error=call.private(d.error),
        )
        for d in status.destinations
    ]
    return Backups(destinations=destinations, restoring=bool(status.restoring))
