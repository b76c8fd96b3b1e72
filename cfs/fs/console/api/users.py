"""Routes for S3 users, groups and named policies, and for S3 keys.

All need an administrator, because they give access to contents. A change that affects existing keys
returns when the gateways apply it.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.s3 import READ, WRITE
from cfs.core.errors import Malformed
from cfs.fs.console.api.buckets import (
    Account,
    Applied,
    command_line,
    one_line,
    propagate,
    volume_of,
)
from cfs.fs.console.api.files import InVolume
from cfs.fs.console.routing import BucketName, Call, Input, Name, Routes, duration, options, shell
from cfs.fs.gateway.s3.auth import identity_policy
from cfs.fs.gateway.s3.auth.policy_variables import version_warnings
from cfs.fs.local_s3.users import concerns_keys, key_holder, new_user

routes = Routes()
Document = Annotated[str, msgspec.Meta(description="A policy in JSON, without `Principal`.")]
Lifetime = Annotated[int, msgspec.Meta(ge=0, le=1 << 32, description="Seconds; 0 for no end.")]


class CreatedKey(Applied, frozen=True, kw_only=True):
    """A new S3 key, with its secret."""

    access: str
    secret: str


class Named(InVolume, frozen=True, kw_only=True):
    """A user, a group or a policy."""

    name: Name


class NewUser(Named, frozen=True, kw_only=True):
    """A user. `uid` and `owner` are names on the console's machine, or uids."""

    policies: tuple[Name, ...] = ()
    groups: tuple[Name, ...] = ()
    uid: Account = ""
    owner: Account = ""


class Enabling(Named, frozen=True, kw_only=True):
    """Whether a user or a group is enabled."""

    enabled: bool


class Members(Named, frozen=True, kw_only=True):
    """A group and some users."""

    users: tuple[Name, ...] = ()


class NamedPolicy(Named, frozen=True, kw_only=True):
    """A policy and its document."""

    document: Document


class Attachment(InVolume, frozen=True, kw_only=True):
    """Policies, and either a user or a group."""

    policies: tuple[Name, ...]
    user: Account = ""
    group: Account = ""


class NewKey(InVolume, frozen=True, kw_only=True):
    """The S3 user or local user of a key. `read`, `write` and `policy` limit the key."""

    user: Name
    group: Account = ""
    read: tuple[BucketName, ...] = ()
    write: tuple[BucketName, ...] = ()
    policy: Document = ""
    valid_s: Lifetime = 0


class AccessKey(Input, frozen=True, kw_only=True):
    """The id of an S3 key."""

    access: Name


class KeySettings(AccessKey, frozen=True, kw_only=True):
    """New limits of a key. Those that are left out stay, and an empty policy removes the key's."""

    enabled: bool | None = None
    policy: Document | None = None
    valid_s: Lifetime | None = None


def _repeated(**values: tuple[str, ...]) -> str:
    return "".join(options(**{name: value}) for name, some in values.items() for value in some)


def _user_command(request: NewUser) -> str:
    words = "user add" + _repeated(policy=request.policies, group=request.groups)
    return command_line(words, request, request.name, uid=request.uid, owner=request.owner)


def _enable_command(kind: str, request: Enabling) -> str:
    verb = "enable" if request.enabled else "disable"
    return command_line(f"{kind} {verb}", request, request.name)


def _group_command(verb: str, request: Members) -> str:
    return command_line(f"group {verb}", request, request.name, *request.users)


def _attach_command(verb: str, request: Attachment) -> str:
    holder = {"user": request.user, "group": request.group}
    return command_line(f"policy {verb}", request, *request.policies, **holder)


def _key_command(request: NewKey) -> str:
    limits = options(policy=one_line(request.policy), valid=_lifetime(request.valid_s))
    line = command_line("key create", request, user=request.user, group=request.group)
    return line + _repeated(read=request.read, write=request.write) + limits


def _key_set_command(request: KeySettings) -> str:
    flag = {None: "", True: " --enable", False: " --disable"}[request.enabled]
    values = {"policy": one_line(request.policy), "valid": _lifetime(request.valid_s)}
    given = {name: value or "none" for name, value in values.items() if value is not None}
    return shell(f"s3 key set{flag}{options(**given)}", request.access)


def _lifetime(seconds: int | None) -> str | None:
    return None if seconds is None else duration(seconds) if seconds else ""


@routes.query("/users", "administrator")
async def list_users(call: Call, request: InVolume) -> admin.S3Users:
    """List the S3 users, groups and policies of a volume."""
    if call.cluster.process.view.map.level < levels.S3_USERS:
        return admin.S3Users()
    return await call.command(admin.S3UserList(volume=volume_of(request)))


@routes.action("/users", "administrator", _user_command)
async def add_user(call: Call, request: NewUser) -> Applied:
    """Add an S3 user, which has no key yet."""
    ids = request.name, volume_of(request), request.uid, request.owner
    command = await trio.to_thread.run_sync(new_user, *ids, request.groups, request.policies)
    return await _change(call, command)


@routes.action("/users/enabled", "administrator", partial(_enable_command, "user"))
async def enable_user(call: Call, request: Enabling) -> Applied:
    """Suspend or resume all keys of an S3 user."""
    name, volume = request.name, volume_of(request)
    return await _change(
        call, admin.S3UserEnable(name=name, enabled=request.enabled, volume=volume)
    )


@routes.action("/users/remove", "administrator", lambda r: command_line("user remove", r, r.name))
async def remove_user(call: Call, request: Named) -> Applied:
    """Remove an S3 user with its keys."""
    return await _change(call, admin.S3UserRemove(name=request.name, volume=volume_of(request)))


@routes.action("/groups", "administrator", partial(_group_command, "add"))
async def add_to_group(call: Call, request: Members) -> Applied:
    """Add users to a group, which is created if necessary."""
    name, volume = request.name, volume_of(request)
    return await _change(call, admin.S3GroupAdd(name=name, users=request.users, volume=volume))


@routes.action("/groups/enabled", "administrator", partial(_enable_command, "group"))
async def enable_group(call: Call, request: Enabling) -> Applied:
    """Suspend or resume all keys of a group's members."""
    name, volume = request.name, volume_of(request)
    command = admin.S3GroupEnable(name=name, enabled=request.enabled, volume=volume)
    return await _change(call, command)


@routes.action("/groups/remove", "administrator", partial(_group_command, "remove"))
async def remove_from_group(call: Call, request: Members) -> Applied:
    """Take users out of a group. Without any, remove the group, which must be empty."""
    name, volume = request.name, volume_of(request)
    return await _change(call, admin.S3GroupRemove(name=name, users=request.users, volume=volume))


@routes.action(
    "/policies",
    "administrator",
    lambda r: command_line("policy set", r, r.name, one_line(r.document) or ""),
)
async def set_policy(call: Call, request: NamedPolicy) -> Applied:
    """Create or replace a named policy."""
    name, document = request.name, identity_policy.accept(request.document)
    command = admin.S3PolicySet(name=name, document=document, volume=volume_of(request))
    return await _change(call, command, document)


@routes.action(
    "/policies/remove", "administrator", lambda r: command_line("policy remove", r, r.name)
)
async def remove_policy(call: Call, request: Named) -> Applied:
    """Remove a named policy that is not attached."""
    return await _change(call, admin.S3PolicyRemove(name=request.name, volume=volume_of(request)))


@routes.action("/policies/attach", "administrator", partial(_attach_command, "attach"))
async def attach_policies(call: Call, request: Attachment) -> Applied:
    """Attach policies to a user or a group."""
    return await _change(call, _attachment(request, attached=True))


@routes.action("/policies/detach", "administrator", partial(_attach_command, "detach"))
async def detach_policies(call: Call, request: Attachment) -> Applied:
    """Detach policies from a user or a group."""
    return await _change(call, _attachment(request, attached=False))


@routes.query("/keys", "administrator")
async def list_keys(call: Call, _request: Input) -> admin.S3Keys:
    """List the S3 keys, without their secrets."""
    return await call.command(admin.S3KeyList())


@routes.action("/keys", "administrator", _key_command)
async def create_key(call: Call, request: NewKey) -> CreatedKey:
    """Create an S3 key. Its secret cannot be read again."""
    listed = await list_users(call, request)
    command = admin.S3KeyCreate(
        **await trio.to_thread.run_sync(key_holder, request.user, request.group, listed),
        grants=dict.fromkeys(request.read, READ) | dict.fromkeys(request.write, WRITE),
        volume=volume_of(request),
        policy=request.policy and identity_policy.accept(request.policy),
        valid_s=request.valid_s,
    )
    made = await call.command(command)
    return CreatedKey(
        access=made.access, secret=made.secret, warnings=version_warnings(command.policy)
    )


@routes.action("/keys/settings", "administrator", _key_set_command)
async def configure_key(call: Call, request: KeySettings) -> Applied:
    """Enable or disable an S3 key, or set its policy or its lifetime from now on."""
    if request == KeySettings(access=request.access):
        raise Malformed(f"nothing to change in the key {request.access}: give a setting")
    command = admin.S3KeySet(
        access=request.access,
        enabled=request.enabled,
        policy=request.policy and identity_policy.accept(request.policy),
        valid_s=request.valid_s,
    )
    return await _change(call, command, command.policy)


@routes.action("/keys/remove", "administrator", lambda r: shell("s3 key remove", r.access))
async def remove_key(call: Call, request: AccessKey) -> Applied:
    """Revoke an S3 key with its sessions and links, and wait until the gateways reject it."""
    await call.command(admin.S3KeyRemove(access=request.access))
    return Applied(warnings=await propagate(call))


def _attachment(request: Attachment, *, attached: bool) -> admin.S3PolicyAttach:
    return admin.S3PolicyAttach(
        policies=request.policies,
        attached=attached,
        user=request.user,
        group=request.group,
        volume=volume_of(request),
    )


async def _change(
    call: Call, command: admin.Request[admin.S3Change], policy: str | None = None
) -> Applied:
    warnings = version_warnings(policy)
    affected = (await call.command(command)).affected
    listing = admin.S3UserList(volume=getattr(command, "volume", ""))
    if affected or concerns_keys(command, await call.command(listing)):
        warnings += await propagate(call)
    else:
        await call.cluster.s3.access(age_s=0)  # so that the next view knows a new user's name
    return Applied(warnings=warnings)
