"""The cluster's secrets, and the roles that receive each of them.

The access checks of the root leader, the advice of `cfs node lost` and the table in
docs/security.md all come from `SECRETS`. A metadata node holds every secret.
"""

from __future__ import annotations

from typing import NamedTuple

from cfs.core.api.cluster import Role


class Secret(NamedTuple):
    """A secret that stays useful to a thief after the holder's certificate is revoked."""

    name: str
    receivers: frozenset[Role]
    """The roles that the root leader sends it to, besides the metadata nodes."""
    remedy: str
    """The advice after a holder is lost."""

    def is_held_by(self, role: str) -> bool:
        """Return whether a member with this role can obtain the secret."""
        return role == Role.META or role in self.receivers


MASTER_KEY = Secret(
    "the master key and the CA's key",
    frozenset(),
    "its directory contains every key, and gives full access until you run, in this "
    "order: cfs cluster rotate-ca, cfs key replace-master, cfs key rotate --reseal",
)
VOLUME_KEYS = Secret(
    "the volume keys",
    frozenset({Role.ADMIN, Role.CLIENT, Role.GATEWAY, Role.READER, Role.SITE}),
    "anyone with its keys and access to the storage can still read existing data: "
    "re-encrypt it with cfs key rotate --reseal",
)
S3_KEYS = Secret(
    "the S3 access keys",
    # A gateway may run with a client's or an administrator's directory.
    frozenset({Role.ADMIN, Role.CLIENT, Role.GATEWAY, Role.SITE}),
    "if you use S3, replace the S3 keys, because it could read their secrets: "
    "cfs s3 key create, then cfs s3 key remove",
)
SMB_SECRETS = Secret(
    "the SMB password hashes and the domain's machine account",
    frozenset({Role.GATEWAY, Role.SITE}),
    "if you use SMB, change all passwords, because it had their hashes: cfs smb user add; "
    "in a domain, also run cfs smb domain join again",
)
HTTPS_CERTIFICATES = Secret(
    "HTTPS certificates",
    frozenset({Role.ADMIN, Role.GATEWAY}),
    "its HTTPS certificates stay valid until they expire: if browsers or S3 clients trust the "
    "cluster's CA, run cfs cluster rotate-ca and replace the CA there",
)
TIER_KEY = Secret(
    "the tier's access key",
    frozenset({Role.STORAGE}),
    "if you use a tier, replace its access key with cfs tier set, and revoke the old one",
)
EXTERNAL_CREDENTIALS = Secret(
    "the webhook URL and the credentials of scheduled backups",
    frozenset(),
    "replace the webhook URL and the credentials of scheduled backups, if you use them",
)
SECRETS = (
    MASTER_KEY,
    VOLUME_KEYS,
    S3_KEYS,
    SMB_SECRETS,
    HTTPS_CERTIFICATES,
    TIER_KEY,
    EXTERNAL_CREDENTIALS,
)
