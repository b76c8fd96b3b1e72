"""Reads the tables of S3, NFS and SMB as one member may see them, and by volume."""

from __future__ import annotations

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.gateways import Exports
from cfs.core.api.oidc import Oidc
from cfs.core.api.root import GetVolumeKeysReply
from cfs.core.api.s3 import Access, Entries
from cfs.core.api.secret_holders import OIDC_SECRETS, VOLUME_S3_KEYS, VOLUME_SMB_SECRETS
from cfs.core.api.volumes import Scope
from cfs.core.kv import Reader
from cfs.fs.root.access.nfs import EXPORTS
from cfs.fs.root.access.oidc import OIDC
from cfs.fs.root.access.s3 import ACCESS
from cfs.fs.root.access.smb import SMB, without_volumes
from cfs.fs.root.runtime.vault import Vault


def disclosed(reply: GetVolumeKeysReply, role: str, scope: Scope) -> GetVolumeKeysReply:
    """Return a reply to `root.keys` with only the parts of its tables that a member may see."""
    if reply.smb is not None and not VOLUME_SMB_SECRETS.is_held_by(role, scope):
        reply = replace(reply, smb=without_volumes(reply.smb))
    if reply.access is not None and not OIDC_SECRETS.is_held_by(role, scope):
        reply = replace(reply, access=_for_gateways(reply.access))
    if VOLUME_S3_KEYS.is_held_by(role, scope):
        return reply
    return replace(
        reply,
        access=reply.access and _default_access(reply.access),
        nfs=reply.nfs and _default_exports(reply.nfs),
    )


def within_level(access: Access, level: int) -> Access:
    """Return the S3 table without the entries that software of a feature level would misread.

    A metadata restore can combine an earlier level with the newest table. An older gateway would
    then ignore the limits of keys, so those keys stay unusable until the level is raised again.
    """
    if level >= levels.S3_USERS:
        return access
    keys = tuple(key for key in access.keys if levels.needed(key) < levels.S3_USERS)
    return replace(access, keys=keys, users=(), groups=(), policies=())


def dependents(vault: Vault, state: Reader, volume: int) -> list[str]:
    """Name the entries of a volume in the tables of S3, NFS, SMB and OIDC.

    Hold `Vault.changing` to keep further ones from being added.
    """
    access, exports = ACCESS.read(vault, state), EXPORTS.read(vault, state).exports
    table = SMB.read(vault, state)
    return [
        *(f"S3 key {key.access}" for key in access.keys if key.volume == volume),
        *(f"S3 bucket {bucket.name}" for bucket in access.buckets if bucket.volume == volume),
        *(f"S3 user {user.name}" for user in access.users if user.volume == volume),
        *(f"S3 group {group.name}" for group in access.groups if group.volume == volume),
        *(f"S3 policy {policy.name}" for policy in access.policies if policy.volume == volume),
        *sorted({f"NFS export {e.path}" for e in exports if e.volume == volume}),
        *(f"SMB share {share.name}" for share in table.shares if share.volume == volume),
        *(f"SMB user {user.name}" for user in table.users if user.volume == volume),
        *(f"OIDC rule {r.name}" for r in OIDC.read(vault, state).rules if r.volume == volume),
    ]


def protocols_with_volumes(vault: Vault, state: Reader) -> set[str]:
    """Return the protocols that are set up for a volume other than the default one."""
    access = ACCESS.read(vault, state)
    rules = OIDC.read(vault, state).rules
    entries = {
        "s3": [one.volume for each in (access.keys, access.buckets, rules) for one in each],
        "nfs": [export.volume for export in EXPORTS.read(vault, state).exports],
        "smb": [share.volume for share in SMB.read(vault, state).shares],
    }
    return {protocol for protocol, numbers in entries.items() if any(numbers)}


def _default_access(access: Access) -> Access:
    entries = {
        name: tuple(entry for entry in getattr(access, name) if not entry.volume)
        for name in Entries.__struct_fields__
    }
    oidc = replace(access.oidc, rules=tuple(rule for rule in access.oidc.rules if not rule.volume))
    return replace(access, **entries, oidc=oidc)


def _for_gateways(access: Access) -> Access:
    providers = tuple(replace(provider, client_secret="") for provider in access.oidc.providers)
    rules = tuple(rule for rule in access.oidc.rules if not rule.role)
    return replace(access, oidc=Oidc(providers=providers, rules=rules))


def _default_exports(table: Exports) -> Exports:
    exports = tuple(export for export in table.exports if not export.volume)
    return Exports(handle_key=table.handle_key, exports=exports)
