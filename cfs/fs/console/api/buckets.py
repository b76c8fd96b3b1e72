"""Routes for buckets and their settings.

All need an administrator, because a policy or a public bucket gives access to contents.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Annotated

import msgspec
import trio

from cfs.core.api import admin
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.errors import Malformed
from cfs.fs.console.api.files import InVolume, Search, require_primary
from cfs.fs.console.routing import BucketName, Call, Name, Routes, options, shell
from cfs.fs.gateway import confirmation
from cfs.fs.gateway.s3.auth.policy_variables import version_warnings
from cfs.fs.local_s3.buckets import BucketAdmin, BucketChange, BucketDescription, volume_number
from cfs.fs.local_s3.users import bucket_owner
from cfs.fs.node.s3_identity import Identity

routes = Routes()
PAGE = 100
Account = Annotated[str, msgspec.Meta(max_length=255, pattern=r"^[^\x00]*$")]


class Applied(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A change is stored. Any `warnings` say where it may not have the intended effect."""

    warnings: tuple[str, ...] = ()


class BucketJob(Applied, frozen=True, kw_only=True):
    """A bucket's settings are stored. `job` applies its quota, unless it is 0."""

    job: int


class BucketSearch(InVolume, frozen=True, kw_only=True):
    """The buckets of a volume whose names come after `after`."""

    search: Search = ""
    after: Search = ""


class OneBucket(InVolume, frozen=True, kw_only=True):
    """A bucket."""

    name: BucketName


class NewBucket(OneBucket, frozen=True, kw_only=True):
    """A bucket and its owner: a name on the console's machine, or a uid."""

    user: Name
    group: Account = ""


class BucketSettings(OneBucket, frozen=True, kw_only=True):
    """A bucket, and the settings to change."""

    settings: BucketChange


class Publication(OneBucket, frozen=True, kw_only=True):
    """Whether everybody may list and read a bucket."""

    public: bool


class BucketPage(msgspec.Struct, frozen=True, kw_only=True):
    """Buckets by name. Pass `next` as `after` for the following ones; it is empty at the end."""

    buckets: list[BucketDescription]
    next: str


def command_line(words: str, request: InVolume, *names: str, **values: object) -> str:
    """Build a command of `cfs s3` for a request's volume."""
    return shell(f"s3 {words}{options(**values, volume=volume_of(request))}", *names)


def _set_command(request: BucketSettings) -> str:
    change, retention = request.settings, request.settings.retention
    flags = {None: "", True: " --versioning", False: " --no-versioning"}[change.versioning]
    flags += " --object-lock" * change.object_lock
    period = retention and (f"{retention.years}y" if retention.years else f"{retention.days}d")
    values = {
        "retention": retention and retention.mode and f"{retention.mode.lower()}:{period}",
        "lifecycle": one_line(change.lifecycle),
        "cors": one_line(change.cors),
        "policy": one_line(change.policy),
        "notifications": one_line(change.notifications),
        "quota": change.quota_bytes,
        "inodes": change.quota_inodes,
    }
    given = {name: value or "none" for name, value in values.items() if value is not None}
    return command_line(f"bucket set{flags}", request, request.name, **given)


@routes.query("/buckets", "administrator")
async def list_buckets(call: Call, request: BucketSearch) -> BucketPage:
    """List up to 100 buckets of a volume, with their settings."""
    async with _buckets(call, request) as buckets:
        names = [n for n in await buckets.names() if n > request.after and request.search in n]
        following = names[PAGE - 1] if len(names) > PAGE else ""
        return BucketPage(buckets=await buckets.describe(names[:PAGE]), next=following)


@routes.query("/buckets/settings", "administrator")
async def get_bucket(call: Call, request: OneBucket) -> BucketDescription:
    """Get the settings of a bucket."""
    async with _buckets(call, request) as buckets:
        return (await buckets.describe([request.name]))[0]


@routes.action(
    "/buckets",
    "administrator",
    lambda r: command_line("bucket create", r, r.name, user=r.user, group=r.group),
)
async def create_bucket(call: Call, request: NewBucket) -> admin.Done:
    """Create a bucket for a user."""
    require_primary(call)
    async with _buckets(call, request) as buckets:
        await buckets.create(request.name, await _identity(request))
    return admin.Done()


@routes.action("/buckets/settings", "administrator", _set_command)
async def configure_bucket(call: Call, request: BucketSettings) -> BucketJob:
    """Set versioning, Object Lock, lifecycle, CORS or notification rules, the policy or the quota.

    A job applies a quota.
    """
    require_primary(call)
    if request.settings == BucketChange():
        raise Malformed(f"nothing to change in the bucket {request.name}: give a setting")
    await call.cluster.s3.access(age_s=0)  # a policy may name a user whose key is new
    async with _buckets(call, request) as buckets:
        job = await buckets.change(request.name, request.settings)
    return BucketJob(job=job, warnings=version_warnings(request.settings.policy))


@routes.action(
    "/buckets/public",
    "administrator",
    lambda r: command_line(f"bucket set --{'public' if r.public else 'private'}", r, r.name),
)
async def publish_bucket(call: Call, request: Publication) -> Applied:
    """Allow or forbid anonymous reads, and wait until the gateways do."""
    name, volume = request.name, volume_of(request)
    async with _buckets(call, request) as buckets:
        await buckets.describe([name])  # a missing bucket must not be public once it is created
    await call.command(admin.S3BucketSet(name=name, public=request.public, volume=volume))
    warnings = await propagate(call)
    if request.public:
        async with _buckets(call, request) as buckets:
            await buckets.publish(name)
    return Applied(warnings=warnings)


@routes.action(
    "/buckets/delete", "administrator", lambda r: command_line("bucket delete", r, r.name)
)
async def delete_bucket(call: Call, request: OneBucket) -> admin.Done:
    """Delete an empty bucket, with its settings and its quota."""
    require_primary(call)
    async with _buckets(call, request) as buckets:
        await buckets.delete(request.name)
    await call.cluster.s3.access(age_s=0)
    return admin.Done()


@routes.action(
    "/buckets/remove", "administrator", lambda r: command_line("bucket remove", r, r.name)
)
async def remove_bucket_mapping(call: Call, request: OneBucket) -> Applied:
    """End a bucket's mapping to a directory, and its public access. The files stay."""
    await call.command(admin.S3BucketRemove(name=request.name, volume=volume_of(request)))
    return Applied(warnings=await propagate(call))


@asynccontextmanager
async def _buckets(call: Call, request: InVolume) -> AsyncIterator[BucketAdmin]:
    async with call.cluster.s3.open() as local:
        volume = await volume_number(local.access, call.command, request.volume)
        audited = partial(call.cluster.audit.recording, call.actor)
        yield BucketAdmin(local, volume, call.command, audited)


async def propagate(call: Call) -> tuple[str, ...]:
    """Wait until the gateways and this console apply a change of the access table.

    Returns warnings about the gateways that have not confirmed it.
    """
    warnings = await confirmation.wait(call.cluster.process.leader, "s3")
    await call.cluster.s3.access()
    return warnings


async def _identity(request: NewBucket) -> Identity:
    return await trio.to_thread.run_sync(bucket_owner, request.user, request.group)


def volume_of(request: InVolume) -> str:
    """Return a request's volume as commands take it, which is empty for the default one."""
    return "" if request.volume == DEFAULT_NAME else request.volume


def one_line(text: str | None) -> str | None:
    """Return a JSON document as one line for a command, or other text unchanged."""
    with suppress(ValueError, RecursionError):
        return text and json.dumps(json.loads(text), ensure_ascii=False)
    return text
