"""The S3 namespace of one volume: its root directory, access keys, users and bucket settings.

A request works in exactly one namespace, so it can name no bucket, user or key of another volume.
A signature selects the namespace of its access key. Without one, `VOLUME:BUCKET` selects it.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping

import msgspec

from cfs.core.api.s3 import Access, Bucket, Key
from cfs.core.api.s3_users import Attached, User, active_users
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, ROOT_INO
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.served_volumes import ServedVolumes

SEPARATOR = ":"
"""Divides a volume's name from a bucket's. Neither name can contain it."""
TOKEN = "x-amz-security-token"  # noqa: S105 - a name
_CREDENTIAL = re.compile(r"Credential=([^/]+)/")


class Namespace(Access, frozen=True, kw_only=True):
    """The part of the access table that belongs to one volume."""

    volume: int = DEFAULT_VOLUME
    name: str = DEFAULT_NAME
    root: int = ROOT_INO
    active: dict[str, Attached] = msgspec.field(default_factory=dict)
    """The S3 users whose keys work, with their policies."""

    def holder_of(self, key: Key) -> Attached:
        """Return the S3 user to which a key belongs. Raises AccessDenied if it has just ended."""
        holder = self.active.get(key.user)
        if holder is None or not key.belongs_to(holder.user):
            raise S3Error("AccessDenied", f"user {key.user} is disabled or was removed")
        return holder


NOWHERE = Namespace(volume=ALL_VOLUMES, name="", root=0)
"""Stands for a volume that is not served. It has no buckets."""


def divided(table: Access, volumes: ServedVolumes) -> dict[int, Namespace]:
    """Return the namespaces of the default volume, and of those that the table names."""
    keys: defaultdict[int, list[Key]] = defaultdict(list)
    buckets: defaultdict[int, list[Bucket]] = defaultdict(list)
    for key in table.keys:
        keys[key.volume].append(key)
    for bucket in table.buckets:
        buckets[bucket.volume].append(bucket)
    users: defaultdict[int, list[User]] = defaultdict(list)
    active: defaultdict[int, dict[str, Attached]] = defaultdict(dict)
    for user in table.users:
        users[user.volume].append(user)
    for (number, name), attached in active_users(table).items():
        active[number][name] = attached
    of_rules = (rule.volume for rule in table.oidc.rules)
    served = filter(None, map(volumes.get, sorted({*keys, *buckets, *users, *of_rules})))
    roots = [
        (DEFAULT_VOLUME, DEFAULT_NAME, ROOT_INO),
        *((v.number, v.name, v.root) for v in served),
    ]
    return {
        number: Namespace(
            keys=tuple(keys[number]),
            buckets=tuple(buckets[number]),
            private=table.private,
            origins=table.origins,
            unreviewed=table.unreviewed,
            users=tuple(users[number]),
            active=active[number],
            volume=number,
            name=name,
            root=root,
        )
        for number, name, root in roots
    }


def split_bucket(addressed: str) -> tuple[str, str]:
    """Split `VOLUME:BUCKET`; the volume is empty for any other name."""
    volume, _, bucket = addressed.partition(SEPARATOR)
    return (volume, bucket) if volume and bucket else ("", addressed)


def claimed_key(headers: Mapping[str, str], query: Mapping[str, str]) -> str:
    """Return the access key that a request names, without verifying it; "" if there is none."""
    if found := _CREDENTIAL.search(headers.get("authorization", "")):
        return found[1]
    return query.get("X-Amz-Credential", "").partition("/")[0] or query.get("AWSAccessKeyId", "")


def claimed_token(headers: Mapping[str, str], query: Mapping[str, str]) -> str:
    """Return a request's session token, or "". Signature Version 2 has it in lower case."""
    return headers.get(TOKEN) or query.get("X-Amz-Security-Token") or query.get(TOKEN, "")
