"""Describes the problems of gateways and floating IP addresses for the cluster status."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from cfs.core.api.gateways import AddressStatus, GatewayStatus
from cfs.fs.display.escaping import one_line
from cfs.fs.root.access import kinds
from cfs.fs.root.access.volumes import ALLOW_ADVICE
from cfs.fs.root.runtime.problems import Problem


def unserved(addresses: Sequence[AddressStatus]) -> tuple[Problem, ...]:
    """Report the floating IP addresses that clients cannot reach."""
    return tuple(
        Problem(
            kinds.ADDRESS_UNSERVED,
            f"no gateway serves the address {a.address}: start an NFS or SMB gateway in its subnet",
        )
        for a in addresses
        if not a.gateway
    )


def missing_paths(gateways: Sequence[GatewayStatus]) -> tuple[Problem, ...]:
    """Report the exports and shares whose path does not lead to a directory."""
    missing = {(s.protocol, path) for g in gateways for s in g.services for path in s.missing}
    problems = []
    for protocol, path in sorted(missing):
        noun = "export" if protocol == "nfs" else "share"
        message = (
            f"the {protocol.upper()} {noun} of {one_line(path)} is not served, because that is "
            f"not a directory: restore it, or run cfs {protocol} {noun} remove"
        )
        problems.append(Problem(kinds.SHARE_UNSERVED, message))
    return tuple(problems)


def without_volumes(
    gateways: Sequence[GatewayStatus], needed: Callable[[], Container[str]]
) -> tuple[Problem, ...]:
    """Report the gateways of the default volume whose protocols are `needed` for other volumes."""
    limited = [gateway for gateway in gateways if gateway.services and not gateway.all_volumes]
    protocols = needed() if limited else ()
    return tuple(
        Problem(
            kinds.GATEWAY_FAILING,
            f"gateway {gateway.name} can serve only the default volume: "
            + ALLOW_ADVICE.format(name=gateway.name),
        )
        for gateway in limited
        if any(service.protocol in protocols for service in gateway.services)
    )


def failures(gateways: Sequence[GatewayStatus]) -> tuple[Problem, ...]:
    """Report the gateways that are down or cannot do all of their work."""
    problems = []
    for gateway in gateways:
        name = gateway.name
        if gateway.state == "down":
            message = f"gateway {name} sends no heartbeat: start it, or run cfs gateway forget"
            problems.append(Problem(kinds.GATEWAY_DOWN, message))
        for error in filter(None, (gateway.error, *(s.error for s in gateway.services))):
            message = f"gateway {name} reports a failure ({error}): see its log"
            problems.append(Problem(kinds.GATEWAY_FAILING, message))
    return tuple(problems)
