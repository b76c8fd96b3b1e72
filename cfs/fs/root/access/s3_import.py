"""Makes the entries from one MinIO deployment equal to those that it has now.

An entry's `origin` ties it to its deployment. Entries made in CFS stay, and so do their links to
imported ones: a key of an imported user, or a group or policy that was given to one.

Below feature level 13, an import made each key a user of its own, with a uid from `UIDS` and no
origin. Such a key is taken over. A user keeps the uid of the key with its name, so that the bucket
policies of that import apply until the pass replaces them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext

from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.s3 import Access, Key
from cfs.core.api.s3_users import BUILT_IN, UIDS, Entry, Group, Policy, User, by_name
from cfs.core.errors import Malformed, Refused
from cfs.fs.root.access import s3_entries
from cfs.net.ports import Entropy


class Import:
    """One request to import, and its outcome."""

    def __init__(self, request: admin.S3UsersImport, now_ms: int, entropy: Entropy) -> None:
        if not request.origin or not request.keys or request.keys[0].s3_user:
            raise Malformed("an import needs the id of its deployment and the root user's key")
        sent = Access(
            keys=request.keys, users=request.users, groups=request.groups, policies=request.policies
        )
        s3_entries.check_growth(Access(), sent)
        self._request, self._root = request, request.keys[0]
        self._now_ms = now_ms
        self._entropy = entropy
        self._before = self._after = Access()
        self._volume = 0
        self._renewed: set[str] = set()
        """The users with a new password, who may be other people: MinIO's export has no ids."""
        self._doubted: set[str] = set()
        """Those of them that have groups or policies from CFS."""
        self._renamed: list[str] = []
        self._failures: list[str] = []
        self._notes: list[str] = []

    def apply(self, access: Access, volume: int) -> Access:
        """Return the table after the import. Raises Malformed, Refused for the root user's key."""
        self._before, self._volume = access, volume
        request, wanted = self._request, {key.access for key in self._request.keys}
        secrets = {key.access: key.secret for key in access.keys if self._is_ours(key)}
        passwords = (key for key in request.keys if key.s3_user and key.access == key.user)
        self._renewed = {k.user for k in passwords if secrets.get(k.access, k.secret) != k.secret}
        policy_names = self._names("policy", request.policies, access.policies, BUILT_IN)
        group_names = self._names("group", request.groups, access.groups)
        others = [key for key in access.keys if not self._is_replaced(key, wanted)]
        users = self._users(others, group_names, policy_names)
        groups = self._groups(group_names, policy_names, users)
        self._after = replace(
            access,
            keys=self._keys(others, users),
            users=tuple(users),
            groups=tuple(groups),
            policies=tuple(self._policies(policy_names, [*users, *groups])),
        )
        return self._after

    def outcome(self, affected: tuple[str, ...]) -> admin.S3UsersImported:
        """Describe what `apply` has done."""
        before, after = self._before, self._after
        ids = {key.access for key in after.keys}
        return admin.S3UsersImported(
            affected=affected,
            users=sum(map(self._is_ours, after.users)),
            keys=sum(map(self._is_ours, after.keys)),
            leftovers=tuple(key.access for key in after.keys if self._is_unmarked(key)),
            removed=(
                *self._gone("user", before.users, after.users),
                *self._gone("group", before.groups, after.groups),
                *self._gone("policy", before.policies, after.policies),
                *(f"access key {key.access}" for key in before.keys if key.access not in ids),
            ),
            renamed=tuple(self._renamed),
            failures=tuple(self._failures),
            notes=tuple(self._notes),
        )

    def _names(
        self, kind: str, new: Iterable[Entry], old: Iterable[Entry], reserved: Iterable[str] = ()
    ) -> dict[str, str]:
        """Choose names for groups or policies that no other entry has. Raises Refused."""
        taken, names = {*reserved, *self._foreign_names(old)}, {}
        for name in (entry.name for entry in new):
            s3_entries.check_name(name, kind)
            names[name] = f"{name}@{self._request.origin[:8]}" if name in taken else name
            if names[name] in taken:
                raise Refused(f"CFS has another {kind} named {names[name]}; remove it")
            if names[name] != name:
                self._renamed.append(
                    f"the name of {kind} {name}: it is taken, so it is {names[name]}"
                )
        return names

    def _users(
        self, keys: list[Key], group_names: Mapping[str, str], policy_names: Mapping[str, str]
    ) -> list[User]:
        before = self._before
        users = [user for user in before.users if not self._is_ours(user)]
        had = {user.name: user for user in before.users if self._is_ours(user)}
        uids = {key.user: key.uid for key in before.keys if self._is_unmarked(key)}
        uids.pop(self._root.user, None)
        taken = {one.uid for each in (before.keys, before.users) for one in each}
        own_groups = self._foreign_names(before.groups)
        own_policies = self._foreign_names(before.policies)
        claims = s3_entries.Claims((*keys, *users))
        for new in self._request.users:
            uid = uids.get(new.name) or s3_entries.unused_uid(taken, self._entropy)
            old = had.get(new.name) or User(name="", uid=uid, gid=uid, created_ms=self._now_ms)
            user = replace(
                self._marked(old),
                name=new.name,
                owner=self._root.uid,
                groups=_links(new.groups, group_names, own_groups.intersection(old.groups)),
                policies=_links(
                    new.policies, policy_names, own_policies.intersection(old.policies)
                ),
                enabled=new.enabled,
            )
            is_linked = own_groups.intersection(old.groups) or own_policies.intersection(
                old.policies
            )
            if is_linked and new.name in self._renewed:
                user = replace(user, enabled=False)
                self._doubted.add(new.name)
                self._failures.append(
                    f"user {new.name} is disabled: it has rights from CFS, and a new password in "
                    f"MinIO. If that is the same person, run cfs s3 key remove {new.name}, and "
                    f"otherwise cfs s3 user remove {new.name}"
                )
            with self._reporting(f"user {new.name}"):
                claims.add(user)
                users.append(user)
        return users

    def _groups(
        self, names: Mapping[str, str], policy_names: Mapping[str, str], users: list[User]
    ) -> list[Group]:
        had = {group.name: group.policies for group in self._before.groups if self._is_ours(group)}
        own, groups = self._foreign_names(self._before.policies), []
        for new in self._request.groups:
            kept = own.intersection(had.get(names[new.name], ()))
            policies = _links(new.policies, policy_names, kept)
            groups.append(replace(self._marked(new), name=names[new.name], policies=policies))
        used = {name for user in users if user.volume == self._volume for name in user.groups}
        return self._merged(self._before.groups, groups, used)

    def _policies(self, names: Mapping[str, str], holders: list[User | Group]) -> list[Policy]:
        policies = [
            replace(
                self._marked(new),
                name=names[new.name],
                document=s3_entries.packed(new.document, f"the policy {new.name}"),
            )
            for new in self._request.policies
        ]
        used = {name for one in holders if one.volume == self._volume for name in one.policies}
        return self._merged(self._before.policies, policies, used)

    def _merged(self, old: Iterable[Entry], new: list[Entry], used: set[str]) -> list[Entry]:
        """Replace the imported entries, except removed ones that an entry of CFS still names."""
        kept = [entry for entry in old if not self._is_ours(entry) or entry.name in used]
        return list((by_name(kept) | by_name(new)).values())

    def _keys(self, others: list[Key], users: list[User]) -> tuple[Key, ...]:
        holders = {user.name: user for user in users if self._is_ours(user)}
        ended = {one.name for one in self._before.users if self._is_ours(one)} - holders.keys()
        keys = [
            key
            for key in others
            if not (key.s3_user and key.volume == self._volume and key.user in ended)
        ]
        had = {key.access: key for key in self._before.keys}
        keys = [self._suspended(key) for key in keys]
        if (root := had.get(self._root.access)) and root.uid != self._root.uid:
            raise Refused(
                f"the access key {root.access} acts as user {root.uid}; repeat the first pass's "
                "--user, or remove the key"
            )
        claims = s3_entries.Claims((*keys, *users))
        for new in self._request.keys:
            if new.s3_user and new.user not in holders:
                continue  # its user is reported
            with (
                nullcontext() if new is self._root else self._reporting(f"access key {new.access}")
            ):
                key = self._key(new, holders.get(new.user), had.get(new.access))
                claims.add(key)
                keys.append(key)
        return tuple(keys)

    def _suspended(self, key: Key) -> Key:
        """Disable a key from CFS if its user may have been replaced."""
        if not (
            key.enabled and key.s3_user and key.volume == self._volume and key.user in self._renewed
        ):
            return key
        self._notes.append(
            f"access key {key.access} is disabled, because its user {key.user} has a new password "
            f"in MinIO; if that is the same person, run cfs s3 key set {key.access} --enable"
        )
        return replace(key, enabled=False)

    def _key(self, new: Key, user: User | None, old: Key | None) -> Key:
        s3_entries.check_key(new.access, new.secret)
        policy = new.policy and s3_entries.packed(new.policy)
        key = replace(new, volume=self._volume, origin=self._request.origin, policy=policy)
        if new.s3_user and user:
            key = replace(key, uid=user.uid, gid=user.gid, groups=user.gids)
        if old and new.access in self._doubted:
            return old  # every pass notices the new password, until an administrator decides
        if old and (old.secret, old.uid) == (key.secret, key.uid):
            return replace(key, created_ms=old.created_ms)  # its sessions and links depend on it
        return replace(key, created_ms=self._now_ms)

    def _is_replaced(self, key: Key, wanted: Collection[str]) -> bool:
        return self._is_ours(key) or (key.access in wanted and self._is_unmarked(key))

    def _is_unmarked(self, key: Key) -> bool:
        """Return whether a key is such as an import below level 13 has made."""
        if key.volume != self._volume or key.origin or key.s3_user or key.grants:
            return False
        is_roots = (key.user, key.uid) == (self._root.user, self._root.uid)
        return is_roots or (key.uid in UIDS and key.user == key.access)

    def _is_ours(self, entry: Key | User | Group | Policy) -> bool:
        return (entry.volume, entry.origin) == (self._volume, self._request.origin)

    def _marked(self, entry: Entry) -> Entry:
        return replace(entry, volume=self._volume, origin=self._request.origin)

    def _foreign_names(self, entries: Iterable[User | Group | Policy]) -> set[str]:
        return {e.name for e in entries if e.volume == self._volume and not self._is_ours(e)}

    def _gone(self, kind: str, old: Iterable[Entry], new: Iterable[Entry]) -> list[str]:
        return [f"{kind} {name}" for _, name in sorted(by_name(old).keys() - by_name(new).keys())]

    @contextmanager
    def _reporting(self, subject: str) -> Iterator[None]:
        try:
            yield
        except (Malformed, Refused) as error:
            self._failures.append(f"{subject}: {error}")


def _links(names: Iterable[str], renamed: Mapping[str, str], kept: set[str]) -> tuple[str, ...]:
    """Return the names of a holder's groups or policies. Only a built-in one is not imported."""
    if unknown := set(names) - renamed.keys() - BUILT_IN.keys():
        raise Malformed(f"the import names {min(unknown)}, but does not have it")
    return tuple(sorted({renamed.get(name, name) for name in names} | kept))
