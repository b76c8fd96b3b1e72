"""The cluster's secrets, and the roles and scopes that receive each of them.

The access checks of the root leader, the advice of `cfs node lost` and the table in
docs/security.md all come from `SECRETS`. A metadata node holds every secret.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from cfs.core.api.cluster import Role, effective_scope
from cfs.core.api.volumes import WHOLE_CLUSTER, Scope


class Audience(enum.StrEnum):
    """The members of a receiving role that get a secret, in the words of the manual."""

    ANY = "all, also tenants"
    NO_TENANTS = "all but tenants"
    ALL_VOLUMES = "those that reach all volumes"


class Secret(NamedTuple):
    """A secret that stays useful to a thief after the holder's certificate is revoked."""

    name: str
    receivers: frozenset[Role]
    """The roles that the root leader sends it to, besides the metadata nodes."""
    remedy: str
    """The advice after a holder is lost. `{name}` is its name; `{volume}` selects its volume."""
    audience: Audience = Audience.NO_TENANTS

    def is_held_by(self, role: str, scope: Scope = WHOLE_CLUSTER) -> bool:
        """Return whether a member with this role and scope can obtain the secret."""
        scope = effective_scope(role, scope)
        is_admitted = {
            Audience.ANY: True,
            Audience.NO_TENANTS: not scope.tenant,
            Audience.ALL_VOLUMES: scope == WHOLE_CLUSTER,
        }[self.audience]
        return role == Role.META or (role in self.receivers and is_admitted)


MASTER_KEY = Secret(
    "the master key and the CA's key",
    frozenset(),
    "its directory contains every key, and can pass for any member: let only your own machines "
    "reach the nodes until you have run, in this order: cfs cluster rotate-ca --shut-out, cfs node "
    "lost {name} --role meta again, cfs key replace-master, cfs key rotate --reseal",
)
VOLUME_KEYS = Secret(
    "the keys of the volumes that the member reaches",
    frozenset({Role.ADMIN, Role.CLIENT, Role.GATEWAY, Role.READER, Role.SITE}),
    "anyone with its keys and access to the storage can still read existing data: "
    "re-encrypt it with cfs key rotate{volume} --reseal",
    Audience.ANY,
)
S3_KEYS = Secret(
    "the default volume's S3 access keys",
    # A gateway may run with a client's or an administrator's directory.
    frozenset({Role.ADMIN, Role.CLIENT, Role.GATEWAY, Role.SITE}),
    "if you use S3, replace the S3 keys, because it could read their secrets: "
    "cfs s3 key create, then cfs s3 key remove, and cfs s3 key revoke-temporary",
)
SMB_SECRETS = Secret(
    "the default volume's SMB password hashes, and the domain's machine account",
    frozenset({Role.GATEWAY, Role.SITE}),
    "if you use SMB, change all passwords, because it had their hashes: cfs smb user add; "
    "in a domain, also run cfs smb domain join again",
)
NFS_KEY = Secret(
    "the key that signs the default volume's NFS file handles",
    frozenset({Role.ADMIN, Role.CLIENT, Role.GATEWAY, Role.SITE}),
    "if you use NFS, keep it out of the networks in cfs nfs export list, because it could sign "
    "file handles",
)
VOLUME_S3_KEYS = Secret(
    "the S3 access keys and NFS handle keys of the other volumes",
    frozenset({Role.ADMIN, Role.GATEWAY, Role.SITE}),
    "if S3 keys belong to volumes, replace those too",
    Audience.ALL_VOLUMES,
)
VOLUME_SMB_SECRETS = Secret(
    "the SMB password hashes of the other volumes",
    frozenset({Role.GATEWAY, Role.SITE}),
    "if SMB users belong to volumes, change their passwords too",
    Audience.ALL_VOLUMES,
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
OIDC_SECRETS = Secret(
    "the client secrets of OIDC providers",
    frozenset({Role.SITE}),
    "if you use single sign-on, replace the client secrets with cfs oidc provider set",
)
EXTERNAL_CREDENTIALS = Secret(
    "the webhook URL, and the credentials of scheduled backups and notification targets",
    frozenset(),
    "replace the webhook URL and the credentials of scheduled backups and notification targets, "
    "if you use them",
)
SECRETS = (
    MASTER_KEY,
    VOLUME_KEYS,
    S3_KEYS,
    SMB_SECRETS,
    NFS_KEY,
    VOLUME_S3_KEYS,
    VOLUME_SMB_SECRETS,
    HTTPS_CERTIFICATES,
    TIER_KEY,
    OIDC_SECRETS,
    EXTERNAL_CREDENTIALS,
)
