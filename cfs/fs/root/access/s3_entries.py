"""The rules that all entries of the S3 access table obey, whichever command or merge adds them."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable

import msgspec

from cfs.core import levels
from cfs.core.api.s3 import Access, Entries, Key
from cfs.core.api.s3_users import UIDS, User, active_users
from cfs.core.errors import Malformed, Refused
from cfs.net.ports import Entropy

KEYS_MAX = 1000
"""Maximum number of S3 keys. The table is sent in one message, at about 200 bytes per key."""
ENTRIES_MAX = 1000
"""For each of users, groups and named policies, in all volumes together."""
POLICY_BYTES_MAX = 20 << 10
"""For a named policy or that of a key, without whitespace. MinIO has the same limit."""
TABLE_BYTES_MAX = 2 << 20
"""Gateways poll the whole table."""
_PRINCIPAL = re.compile(r"[A-Za-z0-9._+@~-]{1,128}")
"""Matches the names that every kind of signature and a policy's principal can hold."""


def check_key(access: str, secret: str) -> None:
    """Raise Malformed unless a key from another service can be used."""
    if len(access) < 3 or not _PRINCIPAL.fullmatch(access):
        raise Malformed(
            f"{access!r} cannot be an access key: use 3 to 128 letters, digits and "
            "characters of . _ - + @ ~"
        )
    if not (8 <= len(secret) <= 128 and secret.isprintable()):
        raise Malformed("a secret key must be one line of 8 to 128 characters")


def check_name(name: str, kind: str) -> None:
    """Raise Malformed unless a group or a policy can have this name."""
    if not (0 < len(name) <= 128 and name.isprintable() and name == name.strip()):
        raise Malformed(f"{name!r} cannot name a {kind}: use 1 to 128 printable characters")


def packed(document: str, title: str = "the policy") -> str:
    """Return a policy without whitespace. Raises Malformed."""
    try:
        text = msgspec.json.format(document, indent=-1)
    except (msgspec.DecodeError, RecursionError, UnicodeError):
        raise Malformed(f"{title} is not JSON; correct it") from None
    if (size := len(text.encode())) > POLICY_BYTES_MAX:
        raise Malformed(
            f"{title} has {size} bytes without whitespace, and the limit is {POLICY_BYTES_MAX}; "
            "split it into several named policies"
        )
    return text


def check_new_key(key: Key, keys: Iterable[Key], users: Iterable[User]) -> None:
    """Refuse a key whose id is taken, or that a policy could mistake for another user."""
    if _is_uid(key.access) and int(key.access) != key.uid and not key.s3_user:
        raise Refused(f"policies would take the access key {key.access} for a uid; use another id")
    for other in keys:
        if other.access == key.access:
            raise Refused(
                f"the access key {key.access} exists with another secret, user, volume or buckets; "
                "remove it first with 'cfs s3 key remove'"
            )
        if other.volume != key.volume or other.uid == key.uid:
            continue
        if key.access == other.user or key.user == other.access:
            name = key.access if key.access == other.user else key.user
            raise Refused(
                f"{name} would name both a user and another user's access key, which policies "
                "cannot tell apart; use another id, or give the user by uid"
            )
    for user in users:
        if _clash(user, key):
            raise Refused(
                f"{user.name} names an S3 user with another uid, and policies could not tell the "
                "two apart; use another id, or give the user by uid"
            )


def check_new_user(user: User, keys: Iterable[Key], users: Iterable[User]) -> None:
    """Refuse a user whose name or uid a policy could mistake for another's. Raises Malformed."""
    if not _PRINCIPAL.fullmatch(user.name) or (_is_uid(user.name) and not user.origin):
        raise Malformed(
            f"{user.name!r} cannot name a user: use up to 128 letters, digits and characters of "
            ". _ - + @ ~, and not only a number"
        )
    if not user.uid:
        raise Refused("an S3 user cannot be root; choose another uid, or use a key of root")
    for other in (other for other in users if other.volume == user.volume):
        if other.name == user.name:
            raise Refused(f"the user {user.name} exists; see cfs s3 user list")
        if other.uid == user.uid:
            raise Refused(f"the user {other.name} has uid {user.uid} already; choose another")
    for key in keys:
        if _clash(user, key):
            raise Refused(
                f"{user.name} already stands for uid {key.uid}, through the access key "
                f"{key.access}; choose another name, or remove that key"
            )


class Claims:
    """Checks many new keys and users, each only against those that share a name or its uid."""

    def __init__(self, entries: Iterable[Key | User]) -> None:
        self._by_word: defaultdict[str | int, list[Key | User]] = defaultdict(list)
        for entry in entries:
            self._remember(entry)

    def add(self, entry: Key | User) -> None:
        """Add an entry. Raises as `check_new_key` and `check_new_user` do."""
        near = [other for word in _words(entry) for other in self._by_word[word]]
        keys = [other for other in near if isinstance(other, Key)]
        users = [other for other in near if isinstance(other, User)]
        if isinstance(entry, Key):
            check_new_key(entry, keys, users)
        else:
            check_new_user(entry, keys, users)
        self._remember(entry)

    def _remember(self, entry: Key | User) -> None:
        for word in _words(entry):
            self._by_word[word].append(entry)


def _words(entry: Key | User) -> tuple[str | int, ...]:
    return (entry.access, entry.user) if isinstance(entry, Key) else (entry.name, entry.uid)


def unused_uid(taken: set[int], entropy: Entropy) -> int:
    """Take a random uid, so that a user does not inherit the files of a removed namesake."""
    uid = UIDS[int.from_bytes(entropy.random_bytes(8)) % len(UIDS)]
    while uid in taken:
        uid = uid + 1 if uid + 1 in UIDS else UIDS[0]
    taken.add(uid)
    return uid


def check_growth(before: Access, after: Access) -> None:
    """Refuse a change that takes the table further beyond a limit."""
    for kind in ("keys", "users", "groups", "policies"):
        limit = KEYS_MAX if kind == "keys" else ENTRIES_MAX
        if len(getattr(after, kind)) > max(limit, len(getattr(before, kind))):
            raise Refused(f"the limit of {limit} {kind} is reached; remove some")
    size = _size(after)
    if size > TABLE_BYTES_MAX and size > _size(before):
        raise Refused(
            f"keys, users, groups and policies would take {size} bytes, and the limit is "
            f"{TABLE_BYTES_MAX}; remove some policies"
        )


def affected(before: Access, after: Access) -> tuple[str, ...]:
    """Return the ids of the keys that a change ends, or gives other rights."""
    old, new = active_users(before), active_users(after)
    kept = {key.access: key for key in after.keys}

    def differs(key: Key) -> bool:
        rights = [users.get((key.volume, key.user)) for users in (old, new)]
        had, has = (one and (one.user.owner, one.documents) for one in rights)
        return kept.get(key.access) != key or (key.s3_user and had != has)

    return tuple(key.access for key in before.keys if differs(key))


def _clash(user: User, key: Key) -> bool:
    return key.volume == user.volume and key.uid != user.uid and user.name in (key.user, key.access)


def _is_uid(name: str) -> bool:
    return name.isdecimal() and int(name) < 1 << 32


def _size(access: Access) -> int:
    return len(levels.pack(Entries.of(access)))
