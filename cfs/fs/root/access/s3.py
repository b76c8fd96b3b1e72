"""Administrative commands for S3 keys and bucket settings (`cfs.core.api.admin`).

The table (`cfs.core.api.s3.Entries`) is one secret of the root group, wrapped under the master key:
a msgpack array [1, keys, buckets], which from level 13 may go on with users, groups and policies.
Only the leader changes it, one change at a time.

`Access.private` is a secret of its own, one byte, so that a leader of an older release keeps it
when it rewrites the table. New clusters are created with it; without it buckets are not private.
`Access.origins`, `seal` and `oidc` are tables of their own (`origins`, `seals`, `oidc`).
"""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import asdict, replace

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.s3 import READ, WRITE, Access, Bucket, Entries, Key, Seal
from cfs.core.errors import CfsError, Malformed, NotFound, Refused
from cfs.core.formats import Format
from cfs.core.kv import Reader
from cfs.core.root import commands
from cfs.fs.root.access import s3_entries
from cfs.fs.root.access.oidc import OIDC
from cfs.fs.root.access.origins import ORIGINS, Origins, checked_origins
from cfs.fs.root.access.seals import SEAL, Seals, read_seal
from cfs.fs.root.access.volumes import name_of, number_of
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.net.ports import Entropy, WallClock

SECRET_PRIVATE = "s3-private"  # noqa: S105 - a name
BUCKETS_MAX = 1000
_FORMAT = Format("the table of S3 access", "gateways that run keep the one they have")
ACCESS = StoredTable("s3", Entries, _FORMAT, inline=Entries.__struct_fields__)
_VALID_S_MAX = 100 * 366 * 86_400
_ACCESS_CHARACTERS = string.ascii_uppercase + "234567"
_SECRET_CHARACTERS = string.ascii_letters + string.digits
_BUCKET = re.compile(r"[A-Za-z0-9._-]{1,255}")


class S3Commands:
    """Handles the S3 access commands on the root Raft leader."""

    def __init__(
        self, *, replica: RootReplica, vault: Vault, clock: WallClock, entropy: Entropy
    ) -> None:
        self._replica = replica
        self._vault = vault
        self._clock = clock
        self._entropy = entropy
        self._seals = Seals(replica, vault, entropy)
        self.table: Table = {
            admin.S3KeyCreate: self._create_key,
            admin.S3KeyImport: self._import_key,
            admin.S3KeySet: self._set_key,
            admin.S3KeyRemove: self._remove_key,
            admin.S3KeyList: self._list_keys,
            admin.S3SessionsRevoke: self._revoke_sessions,
            admin.S3BucketSet: self._set_bucket,
            admin.S3BucketRemove: self._remove_bucket,
            admin.S3BucketList: self._list_buckets,
            admin.S3DefaultsShow: self._show_defaults,
            admin.S3DefaultsSet: self._set_defaults,
            admin.S3OriginsShow: self._show_origins,
            admin.S3OriginsSet: self._set_origins,
        }

    async def before_poll(self) -> None:
        """Make the seal, once there is a key or a rule from which a session could come."""
        if not self._seals.is_due():
            return
        access = read_access(self._vault, self._replica.state)
        with suppress(CfsError):  # the poll must still deliver the withdrawals
            if access.keys or access.oidc.rules:
                await self._seals.provide()

    async def _create_key(self, request: admin.S3KeyCreate, _by: str) -> admin.S3Secret:
        access = self._random_string(20, _ACCESS_CHARACTERS)
        secret = self._random_string(40, _SECRET_CHARACTERS)
        await self._add_key(access=access, secret=secret, **asdict(request))
        return admin.S3Secret(access=access, secret=secret)

    async def _import_key(self, request: admin.S3KeyImport, _by: str) -> admin.Done:
        s3_entries.check_key(request.access, request.secret)
        await self._add_key(**asdict(request))
        return admin.Done()

    async def _add_key(self, volume: str, policy: str, valid_s: int = 0, **fields: Any) -> None:
        check_grants(fields["grants"])
        fields |= {"policy": policy and s3_entries.packed(policy), "expires_ms": self._end(valid_s)}

        def add(access: Access) -> Access:
            key = Key(volume=number_of(self._replica.state, volume), **fields)
            if key.policy or key.expires_ms:
                level = self._replica.require().level
                levels.require(levels.S3_USERS, level, "a key with a policy or a lifetime")
            if key.s3_user and not any(map(key.belongs_to, access.users)):
                raise NotFound(f"there is no user {key.user}; see cfs s3 user list")
            if key in (replace(other, created_ms=0, origin="") for other in access.keys):
                return access
            s3_entries.check_new_key(key, access.keys, access.users)
            dated = replace(key, created_ms=self._clock.time_ns() // 1_000_000)
            return replace(access, keys=(*access.keys, dated))

        await self._change(add)

    async def _set_key(self, request: admin.S3KeySet, _by: str) -> admin.S3Change:
        policy, valid_s = request.policy, request.valid_s
        fields = {
            "enabled": request.enabled,
            "policy": policy and s3_entries.packed(policy),
            "expires_ms": valid_s and self._end(valid_s),
        }
        given = {name: value for name, value in fields.items() if value is not None}

        def change(access: Access) -> Access:
            if all(key.access != request.access for key in access.keys):
                raise NotFound(f"there is no key {request.access}; see 'cfs s3 key list'")
            keys = (replace(k, **given) if k.access == request.access else k for k in access.keys)
            return replace(access, keys=tuple(keys))

        return admin.S3Change(affected=await change_access(self._vault, self._replica, change))

    def _end(self, valid_s: int) -> int:
        """Return the `expires_ms` of a key with this lifetime. Raises Malformed."""
        if not 0 <= valid_s <= _VALID_S_MAX:
            raise Malformed("a key can be valid for up to 100 years, or without an end")
        return valid_s and self._replica.latest_ms() + 1000 * valid_s

    async def _remove_key(self, request: admin.S3KeyRemove, _by: str) -> admin.Done:
        name = request.access

        def remove(access: Access) -> Access:
            kept = tuple(key for key in access.keys if key.access != name)
            return replace(access, keys=kept)

        await self._change(remove, missing=f"there is no key {name}; see 'cfs s3 key list'")
        return admin.Done()

    async def _revoke_sessions(self, _request: admin.S3SessionsRevoke, _by: str) -> admin.Done:
        await self._seals.renew()
        return admin.Done()

    async def _list_keys(self, _request: admin.S3KeyList, _by: str) -> admin.S3Keys:
        state = await self._replica.read()
        keys = read_access(self._vault, state).keys
        return admin.S3Keys(
            keys=tuple(
                admin.S3KeyRow(
                    access=key.access,
                    secret="",
                    user=key.user,
                    uid=key.uid,
                    gid=key.gid,
                    groups=key.groups,
                    grants=key.grants,
                    created_ms=key.created_ms,
                    volume=name_of(state, key.volume),
                    s3_user=key.s3_user,
                    policy=key.policy,
                    enabled=key.enabled,
                    expires_ms=key.expires_ms,
                )
                for key in keys
            )
        )

    async def _set_bucket(self, request: admin.S3BucketSet, _by: str) -> admin.Done:
        name = check_bucket_name(request.name)

        def put(access: Access) -> Access:
            volume = number_of(self._replica.state, request.volume)
            buckets = {(bucket.volume, bucket.name): bucket for bucket in access.buckets}
            before = buckets.get((volume, name), Bucket(name=name))
            buckets[volume, name] = Bucket(
                name=name,
                volume=volume,
                path=before.path if request.path is None else request.path,
                public=before.public if request.public is None else request.public,
            )
            if len(buckets) > BUCKETS_MAX:
                raise Refused(f"the limit of {BUCKETS_MAX} buckets with settings is reached")
            return replace(access, buckets=tuple(buckets.values()))

        await self._change(put)
        return admin.Done()

    async def _remove_bucket(self, request: admin.S3BucketRemove, _by: str) -> admin.Done:
        name = request.name

        def remove(access: Access) -> Access:
            removed = number_of(self._replica.state, request.volume), name
            kept = tuple(b for b in access.buckets if (b.volume, b.name) != removed)
            return replace(access, buckets=kept)

        await self._change(
            remove, missing=f"bucket {name} has no settings; see 'cfs s3 bucket list'"
        )
        return admin.Done()

    async def _list_buckets(self, _request: admin.S3BucketList, _by: str) -> admin.S3Buckets:
        state = await self._replica.read()
        return admin.S3Buckets(
            buckets=tuple(
                admin.S3BucketRow(
                    name=b.name, path=b.path, public=b.public, volume=name_of(state, b.volume)
                )
                for b in read_access(self._vault, state).buckets
            )
        )

    async def _show_defaults(self, _request: admin.S3DefaultsShow, _by: str) -> admin.S3Defaults:
        return admin.S3Defaults(private=_is_private(self._vault, await self._replica.read()))

    async def _set_defaults(self, request: admin.S3DefaultsSet, _by: str) -> admin.S3Defaults:
        await self._change(lambda access: replace(access, private=request.private))
        return admin.S3Defaults(private=request.private)

    async def _show_origins(self, _request: admin.S3OriginsShow, _by: str) -> admin.S3Origins:
        return admin.S3Origins(origins=read_access(self._vault, await self._replica.read()).origins)

    async def _set_origins(self, request: admin.S3OriginsSet, _by: str) -> admin.S3Origins:
        origins = checked_origins(request.origins)
        await self._change(lambda access: replace(access, origins=origins))
        return admin.S3Origins(origins=origins)

    async def _change(self, change: Callable[[Access], Access], *, missing: str = "") -> None:
        """Update the cluster's table of S3 access keys and bucket definitions.

        Raises NotFound with `missing` if nothing changes.
        """

        def checked(before: Access) -> Access:
            after = change(before)
            if missing and after == before:
                raise NotFound(missing)
            return after

        await change_access(self._vault, self._replica, checked)

    def _random_string(self, length: int, characters: str) -> str:
        """Return a string of uniformly random characters."""
        word = ""
        usable = 256 - 256 % len(characters)
        while len(word) < length:
            word += "".join(
                characters[byte % len(characters)]
                for byte in self._entropy.random_bytes(length)
                if byte < usable
            )
        return word[:length]


async def change_access(
    vault: Vault, replica: RootReplica, change: Callable[[Access], Access]
) -> tuple[str, ...]:
    """Apply a function to the table, and return the ids of the affected keys; durable on return.

    Raises Refused at a limit.
    """
    async with Stored(ACCESS, replica, vault).locked():
        before = read_access(vault, replica.state)
        after = change(before)
        s3_entries.check_growth(before, after)
        await write_access(vault, replica, after)
    return s3_entries.affected(before, after)


async def write_access(vault: Vault, replica: RootReplica, access: Access) -> None:
    """Store the S3 access table inside `Stored.locked`; durable on return."""
    seal, is_resealed = Stored(SEAL, replica, vault), access.seal != read_seal(vault, replica.state)
    if is_resealed:  # first: the primary may have restored a key that had ended sessions
        await seal.put(Seal())
    await Stored(ACCESS, replica, vault).put(Entries.of(access))
    await Stored(ORIGINS, replica, vault).put(Origins(patterns=access.origins))
    await Stored(OIDC, replica, vault).put(access.oidc)
    if access.private != _is_private(vault, replica.state):
        blob = wrap_private(vault, private=access.private)
        await replica.propose(commands.PutSecret(name=SECRET_PRIVATE, blob=blob))
    if is_resealed:
        await seal.put(access.seal)


def wrap_private(vault: Vault, *, private: bool) -> bytes:
    """Encrypt, for storage, the setting that makes new S3 buckets private."""
    return vault.wrap_named(SECRET_PRIVATE, bytes([private]))


def _is_private(vault: Vault, state: Reader) -> bool:
    try:
        return vault.unwrap_named(state, SECRET_PRIVATE) != b"\0"
    except NotFound:
        return False


def read_access(vault: Vault, state: Reader) -> Access:
    """Read and decrypt the S3 access table. Raises Corrupt, Newer."""
    return Access(
        **asdict(ACCESS.read(vault, state)),
        private=_is_private(vault, state),
        origins=ORIGINS.read(vault, state).patterns,
        seal=read_seal(vault, state),
        oidc=OIDC.read(vault, state),
    )


def check_grants(grants: Mapping[str, str]) -> None:
    """Raise Malformed unless these are valid permissions on buckets."""
    for name, grant in grants.items():
        check_bucket_name(name)
        if grant not in {READ, WRITE}:
            raise Malformed(f"a key is granted {READ} or {WRITE} on a bucket, not {grant!r}")


def check_bucket_name(name: str) -> str:
    """Return a bucket name unchanged. Raises Malformed if no S3 client could request it."""
    if not _BUCKET.fullmatch(name) or name in {".", ".."}:
        raise Malformed(
            f"{name!r} is not a valid bucket name: use letters, digits, '.', '-' and '_'"
        )
    return name
