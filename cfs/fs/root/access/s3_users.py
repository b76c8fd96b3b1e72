"""Administrative commands for S3 users, groups and named policies.

They are in one table with the keys (`s3`), so a user and its keys end in the same write, and every
copy of the table is consistent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.s3 import Access
from cfs.core.api.s3_users import BUILT_IN, Entry, Group, Policy, User, by_name
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.fs.root.access import s3_entries
from cfs.fs.root.access.s3 import change_access, read_access
from cfs.fs.root.access.s3_import import Import
from cfs.fs.root.access.volumes import name_of, number_of
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.net.ports import Entropy, WallClock


class S3UserCommands:
    """Handles the commands for users, groups and policies on the root leader."""

    def __init__(
        self, *, replica: RootReplica, vault: Vault, clock: WallClock, entropy: Entropy
    ) -> None:
        self._replica = replica
        self._vault = vault
        self._clock = clock
        self._entropy = entropy
        self.table: Table = {
            admin.S3UserAdd: self._add_user,
            admin.S3UserEnable: self._enable_user,
            admin.S3UserRemove: self._remove_user,
            admin.S3GroupAdd: self._add_to_group,
            admin.S3GroupEnable: self._enable_group,
            admin.S3GroupRemove: self._remove_from_group,
            admin.S3PolicySet: self._set_policy,
            admin.S3PolicyRemove: self._remove_policy,
            admin.S3PolicyAttach: self._attach,
            admin.S3UserList: self._list,
            admin.S3UsersImport: self._import,
        }

    async def _add_user(self, request: admin.S3UserAdd, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(self._with_user, request))

    async def _enable_user(self, request: admin.S3UserEnable, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(_enable_user, request))

    async def _remove_user(self, request: admin.S3UserRemove, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(_remove_user, request))

    async def _add_to_group(self, request: admin.S3GroupAdd, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(_add_to_group, request))

    async def _enable_group(self, request: admin.S3GroupEnable, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(_enable_group, request))

    async def _remove_from_group(self, request: admin.S3GroupRemove, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(_remove_from_group, request))

    async def _set_policy(self, request: admin.S3PolicySet, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(_set_policy, request))

    async def _remove_policy(self, request: admin.S3PolicyRemove, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(_remove_policy, request))

    async def _attach(self, request: admin.S3PolicyAttach, _by: str) -> admin.S3Change:
        return await self._change(request.volume, partial(_attach, request))

    async def _change(self, volume: str, change: Callable[[Access, int], Access]) -> admin.S3Change:
        """Apply a function to the table and the number of a volume; durable on return."""

        def apply(access: Access) -> Access:
            return change(access, number_of(self._replica.state, volume))

        return admin.S3Change(affected=await change_access(self._vault, self._replica, apply))

    def _with_user(self, request: admin.S3UserAdd, access: Access, volume: int) -> Access:
        _require_policies(access, volume, request.policies)
        _require_all(access.groups, volume, request.groups, "group")
        old = by_name(access.users).get((volume, request.name))
        uid, gid = request.uid, request.gid
        if uid is None:
            taken = {one.uid for each in (access.keys, access.users) for one in each}
            uid = gid = old.uid if old else s3_entries.unused_uid(taken, self._entropy)
        user = User(
            name=request.name,
            volume=volume,
            uid=uid,
            gid=gid,
            gids=request.gids,
            owner=request.owner,
            groups=_plus((), request.groups),
            policies=_plus((), request.policies),
            created_ms=old.created_ms if old else self._now_ms(),
        )
        if user != old:
            s3_entries.check_new_user(user, access.keys, access.users)
        return replace(access, users=_with(access.users, user))

    async def _import(self, request: admin.S3UsersImport, _by: str) -> admin.S3UsersImported:
        job = Import(request, self._now_ms(), self._entropy)
        return job.outcome((await self._change(request.volume, job.apply)).affected)

    async def _list(self, request: admin.S3UserList, _by: str) -> admin.S3Users:
        state = await self._replica.read()
        number = number_of(state, request.volume)
        return _listing(read_access(self._vault, state), number, name_of(state, number))

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def _enable_user(request: admin.S3UserEnable, access: Access, volume: int) -> Access:
    user = _require(access.users, volume, request.name, "user")
    return replace(access, users=_with(access.users, replace(user, enabled=request.enabled)))


def _remove_user(request: admin.S3UserRemove, access: Access, volume: int) -> Access:
    user = _require(access.users, volume, request.name, "user")
    keys = tuple(key for key in access.keys if not key.belongs_to(user))
    return replace(access, keys=keys, users=_without(access.users, user))


def _add_to_group(request: admin.S3GroupAdd, access: Access, volume: int) -> Access:
    name = request.name
    s3_entries.check_name(name, "group")
    group = by_name(access.groups).get((volume, name)) or Group(name=name, volume=volume)
    members = _require_all(access.users, volume, request.users, "user")
    joined = (replace(user, groups=_plus(user.groups, [name])) for user in members)
    return replace(access, groups=_with(access.groups, group), users=_with(access.users, *joined))


def _enable_group(request: admin.S3GroupEnable, access: Access, volume: int) -> Access:
    group = _require(access.groups, volume, request.name, "group")
    return replace(access, groups=_with(access.groups, replace(group, enabled=request.enabled)))


def _remove_from_group(request: admin.S3GroupRemove, access: Access, volume: int) -> Access:
    group = _require(access.groups, volume, request.name, "group")
    members = [user for user in _of_volume(access.users, volume) if group.name in user.groups]
    if not request.users:
        if members:
            raise Refused(
                f"the group {group.name} has the member {members[0].name}; take its members out "
                "first, by naming them after the group"
            )
        return replace(access, groups=_without(access.groups, group))
    leaving = _require_all(members, volume, request.users, "user", f" in the group {group.name}")
    left = (replace(user, groups=_minus(user.groups, [group.name])) for user in leaving)
    return replace(access, users=_with(access.users, *left))


def _set_policy(request: admin.S3PolicySet, access: Access, volume: int) -> Access:
    name = request.name
    s3_entries.check_name(name, "policy")
    _check_changeable(name)
    policy = by_name(access.policies).get((volume, name)) or Policy(name=name, volume=volume)
    policy = replace(policy, document=s3_entries.packed(request.document))
    return replace(access, policies=_with(access.policies, policy))


def _remove_policy(request: admin.S3PolicyRemove, access: Access, volume: int) -> Access:
    _check_changeable(request.name)
    policy = _require(access.policies, volume, request.name, "policy")
    for kind, holders in (("user", access.users), ("group", access.groups)):
        if names := _holders(holders, volume, policy.name):
            raise Refused(
                f"the policy {policy.name} is attached to the {kind} {names[0]}; detach it first "
                "with cfs s3 policy detach"
            )
    return replace(access, policies=_without(access.policies, policy))


def _attach(request: admin.S3PolicyAttach, access: Access, volume: int) -> Access:
    if bool(request.user) == bool(request.group) or not request.policies:
        raise Malformed("name at least one policy, and either a user or a group")

    def changed(holder: User | Group) -> tuple[str, ...]:
        if request.attached:
            _require_policies(access, volume, request.policies)
            return _plus(holder.policies, request.policies)
        if missing := _minus(request.policies, holder.policies):
            raise NotFound(
                f"the policy {missing[0]} is not attached to {holder.name} itself; see cfs s3 "
                "policy list"
            )
        return _minus(holder.policies, request.policies)

    if request.user:
        user = _require(access.users, volume, request.user, "user")
        return replace(access, users=_with(access.users, replace(user, policies=changed(user))))
    group = _require(access.groups, volume, request.group, "group")
    return replace(access, groups=_with(access.groups, replace(group, policies=changed(group))))


def _listing(access: Access, number: int, volume: str) -> admin.S3Users:
    users, groups = _of_volume(access.users, number), _of_volume(access.groups, number)
    built_in = (Policy(name=n, volume=number, document=text) for n, text in BUILT_IN.items())
    keys: dict[str, list[str]] = {}
    for key in (key for key in access.keys if key.s3_user and key.volume == number):
        keys.setdefault(key.user, []).append(key.access)
    return admin.S3Users(
        users=tuple(
            admin.S3UserRow(
                name=user.name,
                volume=volume,
                uid=user.uid,
                gid=user.gid,
                gids=user.gids,
                owner=user.owner,
                enabled=user.enabled,
                policies=user.policies,
                groups=user.groups,
                keys=tuple(keys.get(user.name, ())),
                imported=bool(user.origin),
                created_ms=user.created_ms,
            )
            for user in users
        ),
        groups=tuple(
            admin.S3GroupRow(
                name=group.name,
                volume=volume,
                enabled=group.enabled,
                policies=group.policies,
                users=tuple(user.name for user in users if group.name in user.groups),
                imported=bool(group.origin),
            )
            for group in groups
        ),
        policies=tuple(
            admin.S3PolicyRow(
                name=policy.name,
                volume=volume,
                document=policy.document,
                built_in=policy.name in BUILT_IN,
                users=_holders(users, number, policy.name),
                groups=_holders(groups, number, policy.name),
                imported=bool(policy.origin),
            )
            for policy in _of_volume((*built_in, *access.policies), number)
        ),
    )


def _holders(entries: Iterable[User | Group], volume: int, policy: str) -> tuple[str, ...]:
    return tuple(one.name for one in entries if policy in one.policies and one.volume == volume)


def _check_changeable(name: str) -> None:
    if name in BUILT_IN:
        raise Refused(f"the policy {name} is built in and cannot be changed; use another name")


def _require_policies(access: Access, volume: int, names: Iterable[str]) -> None:
    _require_all(access.policies, volume, _minus(names, BUILT_IN), "policy")


def _require(entries: Iterable[Entry], volume: int, name: str, kind: str) -> Entry:
    return _require_all(entries, volume, [name], kind)[0]


def _require_all(
    entries: Iterable[Entry], volume: int, names: Iterable[str], kind: str, where: str = ""
) -> list[Entry]:
    known = by_name(entries)
    try:
        return [known[volume, name] for name in names]
    except KeyError as error:
        _, name = error.args[0]
        raise NotFound(f"there is no {kind} {name}{where}; see cfs s3 {kind} list") from None


def _of_volume(entries: Iterable[Entry], volume: int) -> list[Entry]:
    return sorted((one for one in entries if one.volume == volume), key=lambda one: one.name)


def _with(entries: Iterable[Entry], *new: Entry) -> tuple[Entry, ...]:
    return tuple((by_name(entries) | by_name(new)).values())


def _without(entries: Iterable[Entry], old: Entry) -> tuple[Entry, ...]:
    return tuple(entry for entry in entries if entry != old)


def _plus(names: Iterable[str], more: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({*names, *more}))


def _minus(names: Iterable[str], others: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(set(names).difference(others)))
