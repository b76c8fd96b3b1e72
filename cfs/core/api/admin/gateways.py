"""Administrative commands for gateways, their service addresses and their domains."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.gateways import GATEWAYS_LEVEL


class GatewayAddressAdd(Request[Done], frozen=True, kw_only=True):
    """Add a service address to this site. Raises Refused."""

    RULES = Rules("gateway_address_add", level=GATEWAYS_LEVEL, feature="gateway failover")

    address: str


class GatewayAddressRemove(Request[Done], frozen=True, kw_only=True):
    """Remove a service address. Raises NotFound."""

    RULES = Rules("gateway_address_remove")

    address: str


class GatewayDomains(msgspec.Struct, frozen=True, kw_only=True):
    """The domains and networks for which gateways get HTTPS certificates; none means any."""

    domains: tuple[str, ...]


class GatewayDomainsGet(Request[GatewayDomains], frozen=True, kw_only=True):
    """Get the domains and networks for which gateways get HTTPS certificates."""

    RULES = Rules("gateway_domains_get", audited=False)


class GatewayDomainsSet(Request[GatewayDomains], frozen=True, kw_only=True):
    """Replace the domains and networks for which gateways get HTTPS certificates."""

    RULES = Rules(
        "gateway_domains_set", level=levels.GATEWAY_DOMAINS, feature="cfs gateway domains"
    )

    domains: tuple[str, ...]


class GatewayAllowed(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a gateway must be restarted before it reaches all volumes."""

    restart: bool


class GatewayAllowVolumes(Request[GatewayAllowed], frozen=True, kw_only=True):
    """Let a gateway obtain a certificate for all volumes at its next start. Raises NotFound."""

    RULES = Rules("gateway_allow_volumes", level=levels.VOLUMES, feature="serving volumes")

    name: str


class GatewayForget(Request[Done], frozen=True, kw_only=True):
    """Stop reporting a gateway that is down. Raises NotFound, Refused."""

    RULES = Rules("gateway_forget", role="operator")

    name: str
