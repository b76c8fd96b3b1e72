"""Merges the S3 users, groups and policies of both sites at failback, and the changes of keys.

An entry that only one site has changed gets that change. Unlike other rights, these cannot be made
safe by removing an entry, since a group or a policy may deny something. If both sites have changed
an entry, or one has begun to use an entry that the other has removed, the users and keys that
depend on it are therefore disabled and listed.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from cfs.core.api.s3 import Access, Key
from cfs.core.api.s3_users import BUILT_IN, Group, Name, User, by_name
from cfs.core.errors import Refused
from cfs.fs.root.access import rights, s3_entries
from cfs.fs.root.sites.rights_merge import digest, unmerged
from cfs.fs.root.sites.set_aside import UnmergedChange

_USERS, _KEYS = rights.S3_USERS, rights.S3_KEYS
KINDS = (_KEYS, _USERS, rights.S3_GROUPS, rights.S3_POLICIES)


def digests(access: Access) -> dict[str, bytes]:
    """Return a digest of each entry, for the baseline."""
    return {name: digest(one) for kind in KINDS for name, one in kind.entries(access).items()}


class UsersMerge:
    """One merge. It appends to the changes that are carried over, and to those that are listed."""

    def __init__(
        self,
        base: Mapping[str, bytes] | None,
        theirs: Access,
        ours: Access,
        carried: list[str],
        listed: list[UnmergedChange],
    ) -> None:
        """Start from `base`, the digests at the promotion. Without it, only list differences."""
        self._base = base
        self._theirs, self._ours = theirs, ours
        self._their_users, self._our_users = by_name(theirs.users), by_name(ours.users)
        self._carried, self._listed = carried, listed
        self._disputed: set[str] = set()
        """The names of the entries that both sites have changed."""

    def users(self, volumes: Container[int], *, adds: bool) -> Access:
        """Return our table with the merged users, groups and policies. `adds` admits new users."""
        merged = self._ours
        for kind in KINDS[1:]:
            entries = self._merge(kind, volumes, adds=adds or kind is not _USERS)
            merged = kind.with_entries(merged, entries)
        return self._without_doubts(merged)

    def keys(self, merged: Access) -> tuple[Key, ...]:
        """Return a table's keys with the old primary's changes, and without orphans."""
        there, here, users = _KEYS.entries(self._theirs), _KEYS.entries(self._ours), merged.users
        holders, keys = by_name(users), []
        for name, key in _KEYS.entries(merged).items():
            chosen, site = key, self._our_users if name in here else self._their_users
            if self._base is not None and there.get(name, key) != key:
                old = self._base.get(name)
                if old == digest(key):
                    chosen, site = there[name], self._their_users
                    self._carried.append(f"the change of the {name} is carried over")
                elif old != digest(there[name]) and (old or _has_limits(there[name])):
                    chosen = replace(key, enabled=False)
                    self._list(name, "both sites changed it, so it is disabled", "s3 key set")
            if name not in here and _is_refused(s3_entries.check_new_key, chosen, (), users):
                chosen = replace(chosen, enabled=False)
                self._list(name, "it is disabled, because a user here has its name", "s3 key set")
            if chosen.s3_user and not _holder(chosen, holders) & _holder(chosen, site):
                self._carried.append(f"the {name} ends with its user")
            else:
                keys.append(chosen)
        return tuple(keys)

    def _merge(self, kind: rights.Rights, volumes: Container[int], *, adds: bool) -> Iterable[Any]:
        base, there, here = self._base, kind.entries(self._theirs), kind.entries(self._ours)
        for name in sorted(there.keys() | here.keys()):
            new, now = (digest(side[name]) if name in side else None for side in (there, here))
            old = None if base is None else base.get(name)
            if new == now or (base is not None and new == old):
                continue
            is_foreign = new and there[name].volume and there[name].volume not in volumes
            if base is None or is_foreign or (now is None and (old or not adds)):
                fact = "lacked it" if new is None else "had other settings" if now else "had it"
                self._list(name, f"the old primary {fact}", kind.command)
                self._disputed |= {name} if base is not None and now else set()
            elif new is None:
                del here[name]
                self._carried.append(f"the {name} stays removed")
            elif now == old:
                here[name] = there[name]
                change = f"the change of the {name} is carried over"
                self._carried.append(change if old else f"the {name} is added")
            else:
                self._disputed.add(name)
                self._list(
                    name, "both sites changed it, and this site's version stays", kind.command
                )
        return here.values()

    def _without_doubts(self, merged: Access) -> Access:
        """Disable the users that depend on a disputed or missing entry, and drop such links."""
        present = {name for kind in KINDS[2:] for name in kind.entries(merged)}

        def kept(kind: rights.Rights, holder: User | Group) -> tuple[str, ...]:
            links = _links(kind, holder)
            return tuple(link for link, name in links.items() if not name or name in present)

        sound = present - self._disputed
        sound -= {
            rights.S3_GROUPS.name_of(group)
            for group in merged.groups
            if not _depends_only_on(sound, group)
        }
        users: list[User] = []
        for user in merged.users:
            name, fault = _USERS.name_of(user), self._clash(user, users)
            if name in self._disputed or not _depends_only_on(sound, user):
                fault = "its rights differ between the sites"
            if fault and user.enabled:
                self._list(name, f"it is disabled, because {fault}", "s3 user enable")
            groups, policies = kept(rights.S3_GROUPS, user), kept(rights.S3_POLICIES, user)
            enabled = user.enabled and not fault
            users.append(replace(user, groups=groups, policies=policies, enabled=enabled))
        groups_left = (replace(g, policies=kept(rights.S3_POLICIES, g)) for g in merged.groups)
        return replace(merged, users=tuple(users), groups=tuple(groups_left))

    def _clash(self, user: User, earlier: list[User]) -> str:
        """Return why a user from the old primary could be taken for another here, or ""."""
        is_new = (user.volume, user.name) not in self._our_users
        if is_new and _is_refused(s3_entries.check_new_user, user, self._ours.keys, earlier):
            return "this site has given its name or its uid to another user"
        return ""

    def _list(self, name: str, fact: str, command: str) -> None:
        self._listed.append(unmerged(name, fact, command))


def _links(kind: rights.Rights, holder: User | Group) -> dict[str, str]:
    """Map a holder's groups or policies to their names in the tables; "" for a built-in one."""
    is_policy = kind is rights.S3_POLICIES
    return {
        link: "" if is_policy and link in BUILT_IN else kind.name_of(replace(holder, name=link))
        for link in getattr(holder, kind.field, ())
    }


def _depends_only_on(names: set[str], holder: User | Group) -> bool:
    return all(not n or n in names for kind in KINDS[2:] for n in _links(kind, holder).values())


def _holder(key: Key, users: Mapping[Name, User]) -> set[int]:
    """Return the time at which a key's user was added, which tells it from a namesake."""
    user = users.get((key.volume, key.user))
    return {user.created_ms} if user and key.belongs_to(user) else set()


def _is_refused(check: Callable[..., None], *arguments: object) -> bool:
    try:
        check(*arguments)
    except Refused:
        return True
    return False


def _has_limits(key: Key) -> bool:
    return bool(key.s3_user or key.policy or key.expires_ms or not key.enabled)
