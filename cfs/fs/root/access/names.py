"""The phrases that identify the entries of the access tables. Reviews and baselines store them."""

from __future__ import annotations

from cfs.core.api import smb
from cfs.core.api.gateways import Export
from cfs.core.api.oidc import Provider, Rule
from cfs.core.api.s3 import Key


def s3_entry(kind: str, name: str, volume: int) -> str:
    """Name an S3 bucket, user, group or policy."""
    return f"S3 {kind} {name}" + (f" of volume {volume}" if volume else "")


def s3_key(key: Key) -> str:
    """Name an S3 key."""
    return f"S3 key {key.access}"


def nfs_export(export: Export) -> str:
    """Name an NFS export."""
    return f"NFS export {export.path} to {export.network}"


def smb_share(share: smb.Share) -> str:
    """Name an SMB share."""
    return f"SMB share {share.name}"


def smb_user(user: smb.User) -> str:
    """Name an SMB user."""
    return f"SMB user {user.name}"


def oidc_provider(provider: Provider) -> str:
    """Name an OIDC provider."""
    return f"OIDC provider {provider.name}"


def oidc_rule(rule: Rule) -> str:
    """Name an OIDC rule."""
    return f"OIDC rule {rule.name}"
