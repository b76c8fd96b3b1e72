"""Administrative commands for join tokens and certificates."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Done, Request, Rules


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """A join token; `token_id` is its hexadecimal identifier in listings."""

    token: str
    token_id: str
    expires_ms: int


class TokenCreate(Request[Token], frozen=True, kw_only=True):
    """Create a join token. Raises Refused for a site token if the feature level is too low."""

    RULES = Rules("token_create")

    role: str
    valid_s: int | None = None
    """The cluster join token's lifetime in seconds; None means one hour."""
    volume: str = ""
    """The only volume that the client may reach, as a tenant."""
    all_volumes: bool = False
    """Whether a client reaches all volumes. A gateway does, unless `volume` is the default one."""


class ProvisionerToken(Request[Token], frozen=True, kw_only=True):
    """Create a provisioner's reusable token. `token_id` is its certificate's serial number."""

    RULES = Rules("provisioner_token", level=levels.PROVISIONERS, feature="a provisioner")

    name: str
    volumes: tuple[str, ...] = ()
    """The volumes for all tokens of this name; by default as before, or the default volume."""
    valid_s: int | None = None


class TokenRevoke(Request[Done], frozen=True, kw_only=True):
    """Revoke a join token. Raises NotFound."""

    RULES = Rules("token_revoke")

    token_id: str


class TokenRow(msgspec.Struct, frozen=True, kw_only=True):
    """A join token without its secret."""

    token_id: str
    role: str
    expires_ms: int
    used: bool
    revoked: bool
    volume: str = ""


class Tokens(msgspec.Struct, frozen=True, kw_only=True):
    """All join tokens on record."""

    tokens: tuple[TokenRow, ...]


class TokenList(Request[Tokens], frozen=True, kw_only=True):
    """List the join tokens."""

    RULES = Rules("token_list", audited=False)


class CertificateRow(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate in a listing; `serial` is hexadecimal, and `node` is 0 for non-nodes."""

    serial: str
    role: str
    name: str
    node: int
    expires_ms: int
    revoked: bool
    volume: str = ""
    """A tenant's volume, or `*` for all volumes; empty if the certificate names no scope."""


class Certificates(msgspec.Struct, frozen=True, kw_only=True):
    """All certificates on record."""

    certificates: tuple[CertificateRow, ...]


class CertificateList(Request[Certificates], frozen=True, kw_only=True):
    """List the certificates."""

    RULES = Rules("certificate_list", audited=False)


class Revoked(msgspec.Struct, frozen=True, kw_only=True):
    """The number of certificates that the command revoked."""

    revoked: int


class Revoke(Request[Revoked], frozen=True, kw_only=True):
    """Revoke certificates by serial number, by node, or by name and role.

    Raises NotFound when there is none.
    """

    RULES = Rules("revoke")

    serial: str | None = None
    """The hexadecimal serial number of the certificate to revoke; it need not be on record."""
    node: int | str | None = None
    name: str = ""
    role: str = ""


class Readmitted(msgspec.Struct, frozen=True, kw_only=True):
    """The hexadecimal serial number of the certificate that the cluster accepts again."""

    serial: str


class Readmit(Request[Readmitted], frozen=True, kw_only=True):
    """A request to accept a member certificate that is missing from the cluster's issued list.

    It restores the record of a certificate that an older release discarded.

    Raises NotFound unless its holder has tried to reconnect since this leader was elected.
    """

    RULES = Rules("readmit")

    name: str
    role: str
