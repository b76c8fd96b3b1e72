"""Routes for jobs, nodes, sites, gateways and settings."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.gateways import Export
from cfs.core.api.site import FAILOVER_TIMEOUT_S
from cfs.fs.console.routing import Call, Input, Name, Number, Routes, duration, shell
from cfs.fs.display.escaping import quoted

routes = Routes()
_JOB_SPECS = {"scrub": {"deep": False, "repair": True}, "fsck": {"repair": False}, "rebalance": {}}


class NewJob(Input, frozen=True, kw_only=True):
    """A maintenance job, with the defaults of its command."""

    kind: Literal["scrub", "fsck", "rebalance"]


class JobChange(Input, frozen=True, kw_only=True):
    """A change to the state of a job."""

    id: Number
    action: Literal["pause", "resume", "cancel"]


class Member(Input, frozen=True, kw_only=True):
    """A node or gateway."""

    name: Name


class NodeDisk(Input, frozen=True, kw_only=True):
    """A storage node, and the path of one of its disks."""

    name: Name
    disk: Name


class Outage(Input, frozen=True, kw_only=True):
    """A machine, by the name of one of its members, and how long it may be away."""

    name: Name
    duration_s: Number


class Failover(Input, frozen=True, kw_only=True):
    """The site to promote. `accept_loss` allows that while the primary is unreachable."""

    site: Name
    accept_loss: bool = False


class Setting(Input, frozen=True, kw_only=True):
    """A new value for a cluster setting."""

    name: Name
    value: Annotated[float, msgspec.Meta(ge=0, le=1e15)]


class Site(msgspec.Struct, frozen=True, kw_only=True):
    """This site's role. `peer` is empty without a second site; `rate` 0 is unlimited."""

    name: str
    role: str
    peer: str
    lag_ms: int | None
    recovery_point_ms: int
    paused: bool
    full: bool
    rate: int
    summary: str


class Shares(msgspec.Struct, frozen=True, kw_only=True):
    """The NFS exports, the SMB shares, and the S3 buckets that have settings."""

    nfs: tuple[Export, ...]
    smb: tuple[admin.SmbShareRow, ...]
    s3: tuple[admin.S3BucketRow, ...]


@routes.query("/jobs", "viewer")
async def list_jobs(call: Call, _request: Input) -> admin.Jobs:
    """List the background jobs. Viewers get no messages or results."""
    jobs = (await call.command(admin.JobList())).jobs
    return admin.Jobs(jobs=tuple(_job(call, job) for job in jobs))


@routes.action("/jobs", "operator", lambda r: shell(f"admin {r.kind}", detach=True))
async def start_job(call: Call, request: NewJob) -> admin.JobId:
    """Start a scrub, fsck or rebalance."""
    return await call.command(admin.JobStart(kind=request.kind, spec=_JOB_SPECS[request.kind]))


@routes.action("/jobs/control", "operator", lambda r: shell(f"admin job {r.action}", r.id))
async def control_job(call: Call, request: JobChange) -> admin.Job:
    """Pause, resume or cancel a job."""
    reply = await call.command(admin.JobControl(id=request.id, action=request.action))
    return _job(call, reply.job)


@routes.action("/upgrade/abort", "administrator", lambda _: shell("admin upgrade abort"))
async def abort_upgrade(call: Call, _request: Input) -> admin.JobId:
    """Roll back the canary upgrade that is in progress."""
    return await call.command(admin.UpgradeAbort())


@routes.action("/nodes/drain", "operator", lambda r: shell("node drain", r.name, detach=True))
async def drain_node(call: Call, request: Member) -> admin.JobId:
    """Move all data off a node."""
    return await call.command(admin.JobStart(kind="drain", spec={"node": request.name}))


@routes.action("/nodes/undrain", "operator", lambda r: shell("node drain", r.name, undo=True))
async def undrain_node(call: Call, request: Member) -> admin.NodeName:
    """Return a draining node to service."""
    return await call.command(admin.DrainUndo(node=request.name))


@routes.action("/nodes/remove", "administrator", lambda r: shell("node remove", r.name))
async def remove_node(call: Call, request: Member) -> admin.NodeName:
    """Remove a drained or failed node, and revoke its certificates."""
    return await call.command(admin.NodeRemove(node=request.name))


def _drain_disk_command(request: NodeDisk, option: str) -> str:
    return shell(f"node drain --disk={quoted(request.disk)} {option}", request.name)


@routes.action("/disks/drain", "operator", lambda r: _drain_disk_command(r, "--detach"))
async def drain_disk(call: Call, request: NodeDisk) -> admin.JobId:
    """Move a disk's data to the other disks of its node, and release the disk."""
    return await call.command(admin.DiskDrain(node=request.name, disk=request.disk))


@routes.action("/disks/undrain", "operator", lambda r: _drain_disk_command(r, "--undo"))
async def undrain_disk(call: Call, request: NodeDisk) -> admin.JobId:
    """Cancel the drain of a disk."""
    return await call.command(admin.DiskDrainUndo(node=request.name, disk=request.disk))


@routes.query("/nodes/maintenance", "viewer")
async def list_maintenance(call: Call, _request: Input) -> admin.MaintenanceWindows:
    """List the machines in maintenance, and what each has yet to hand over."""
    return await call.command(admin.MaintenanceList())


@routes.action(
    "/nodes/maintenance",
    "operator",
    lambda r: shell(f"node maintenance --for {duration(r.duration_s)}", r.name, detach=True),
)
async def start_maintenance(call: Call, request: Outage) -> admin.MaintenanceWindow:
    """Prepare a machine for a planned outage."""
    command = admin.MaintenanceStart(node=request.name, duration_s=request.duration_s)
    return await call.command(command)


@routes.action(
    "/nodes/maintenance/end", "operator", lambda r: shell("node maintenance", r.name, end=True)
)
async def end_maintenance(call: Call, request: Member) -> admin.MaintenanceEnded:
    """End a machine's maintenance early."""
    return await call.command(admin.MaintenanceEnd(node=request.name))


@routes.query("/site", "viewer")
async def get_site(call: Call, _request: Input) -> Site:
    """Get this site's role (primary, secondary or diverged) and the replication lag."""
    return _site(call, await call.command(admin.SiteStatus()))


@routes.action("/site/pause", "operator", lambda _: shell("site pause"))
async def pause_replication(call: Call, _request: Input) -> Site:
    """Pause replication."""
    return _site(call, await call.command(admin.SiteReplication(paused=True)))


@routes.action("/site/resume", "operator", lambda _: shell("site resume"))
async def resume_replication(call: Call, _request: Input) -> Site:
    """Resume replication."""
    return _site(call, await call.command(admin.SiteReplication(paused=False)))


@routes.action(
    "/site/failover",
    "administrator",
    lambda r: shell("failover", r.site, accept_loss=r.accept_loss),
)
async def fail_over(call: Call, request: Failover) -> admin.FailoverResult:
    """Promote the secondary site to primary."""
    command = admin.SiteFailover(site=request.site, accept_loss=request.accept_loss)
    return await call.command(command, FAILOVER_TIMEOUT_S)


@routes.query("/shares", "operator")
async def list_shares(call: Call, _request: Input) -> Shares:
    """List the directories that gateways serve."""
    return Shares(
        nfs=(await call.command(admin.NfsExportList())).exports,
        smb=(await call.command(admin.SmbShareList())).shares,
        s3=(await call.command(admin.S3BucketList())).buckets,
    )


@routes.action("/gateways/forget", "operator", lambda r: shell("gateway forget", r.name))
async def forget_gateway(call: Call, request: Member) -> admin.Done:
    """Stop reporting a gateway that is down."""
    return await call.command(admin.GatewayForget(name=request.name))


@routes.query("/targets", "administrator")
async def list_targets(call: Call, _request: Input) -> admin.Targets:
    """List the targets of bucket notifications, without their secrets."""
    return await call.command(admin.TargetList())


@routes.query("/settings", "viewer")
async def get_settings(call: Call, _request: Input) -> admin.Settings:
    """Get the cluster settings."""
    return await call.command(admin.SettingsGet())


@routes.action(
    "/settings", "administrator", lambda r: shell("admin set", r.name, f"{r.value:.15g}")
)
async def change_setting(call: Call, request: Setting) -> admin.Settings:
    """Change a cluster setting."""
    return await call.command(admin.SettingSet(name=request.name, value=request.value))


def _job(call: Call, job: admin.Job) -> admin.Job:
    """Remove a job's parameters, which may hold secrets, and for a viewer all free text."""
    return replace(
        job,
        spec=None,
        message=call.private(job.message),
        last_error=call.private(job.last_error),
        result=job.result if call.may("operator") else {},
    )


def _site(call: Call, site: admin.SiteStatusReply) -> Site:
    roles = {"writes": "primary", "follows": "secondary", "aside": "diverged"}
    return Site(
        name=site.name,
        role=roles.get(site.role, site.role),
        peer=site.peer,
        lag_ms=site.behind_ms,
        recovery_point_ms=site.moment_ms,
        paused=site.paused,
        full=site.full,
        rate=site.rate,
        summary=call.private(site.summary),
    )
