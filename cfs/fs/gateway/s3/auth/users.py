"""Users as policies and ACLs name them: by uid, or by the name of an S3 user or a key's user."""

from __future__ import annotations

from cfs.core.api.s3 import Access, Key
from cfs.fs.gateway.s3.protocol.scalars import read_decimal

UID_MAX = (1 << 32) - 2


def uid_of(name: str, access: Access) -> int | None:
    """Return the uid that a number or a user name stands for; None if it is unknown."""
    number = read_decimal(name)
    if number is not None:
        return number if number <= UID_MAX else None
    keyless = next((user.uid for user in access.users if user.name == name), None)
    return next((key.uid for key in access.keys if key.user == name), keyless)


def key_of_user(uid: int, access: Access) -> Key | None:
    """Return a user's newest access key, for the name and the groups that it carries."""
    return next((key for key in reversed(access.keys) if key.uid == uid), None)


def names_of(key: Key, access: Access) -> set[str]:
    """Return every principal that stands for the holder of an access key.

    The names on the user's other keys count too: a key made by uid must not escape a Deny by name.
    A number always stands for a uid, even if an S3 user or its key has it as a name.
    """
    same = (other for other in (key, *access.keys) if other.uid == key.uid)
    named = [(key.access, key), *((other.user, other) for other in same)]
    return {str(key.uid), *(name for name, of in named if not (of.s3_user and _is_uid(name)))}


def _is_uid(name: str) -> bool:
    number = read_decimal(name)
    return number is not None and number <= UID_MAX
