"""Limits NFS exports by their effect on clients, whichever networks each site has named.

Of the exports of one directory, the narrowest that matches a client applies. A change therefore
concerns the clients in its network to which no narrower export of the same site applies. An export
cannot refuse a client, so a client that must be refused costs every export that matches it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from ipaddress import IPv4Network, IPv6Network, ip_network

from msgspec.structs import replace

from cfs.core.api.gateways import Export

Network = IPv4Network | IPv6Network
_SQUASHES = ("none", "root", "all")
_PREFIX = "NFS export "
"""How the name of an export begins; see `rights.NFS_EXPORTS`."""


def limit(ours: Iterable[Export], theirs: Iterable[Export], names: Iterable[str]) -> list[Export]:
    """Return our exports without what theirs refuse to the clients that the named ones concern.

    A name may be that of an export which neither site has any longer.
    """
    changed: defaultdict[str, set[Network]] = defaultdict(set)
    for name in (name for name in names if name.startswith(_PREFIX)):
        path, _, clients = name.removeprefix(_PREFIX).rpartition(" to ")
        changed[path].add(ip_network(clients))
    result, others = {(one.path, ip_network(one.network)): one for one in ours}, list(theirs)
    for path in sorted(changed):
        here = {network: one for (of, network), one in result.items() if of == path}
        there = {ip_network(one.network): one for one in others if one.path == path}
        kept = _limit_directory(here, there, changed[path])
        for network in here.keys() - kept.keys():
            del result[path, network]
        result |= {(path, network): one for network, one in kept.items()}
    return list(result.values())


def applying_export(one: Export, exports: Iterable[Export]) -> Export | None:
    """Return the narrowest export of the same directory that has all the clients of `one`."""
    same = {
        ip_network(e.network): e for e in exports if (e.path, e.volume) == (one.path, one.volume)
    }
    return next((same[net] for net in _around(ip_network(one.network), same)), None)


def common_export(one: Export, other: Export) -> Export:
    """Return an export with the stricter value of each option of two."""
    return replace(
        one,
        read_only=one.read_only or other.read_only,
        insecure_ports=one.insecure_ports and other.insecure_ports,
        squash=max(one.squash, other.squash, key=_SQUASHES.index),
    )


def _limit_directory(
    here: dict[Network, Export], there: dict[Network, Export], changed: set[Network]
) -> dict[Network, Export]:
    kept: dict[Network, Export] = {}
    deciding = changed | there.keys()
    for network in sorted(deciding | here.keys(), key=lambda net: (net.prefixlen, str(net))):
        own, other, wider = (
            next((side[net] for net in _around(network, side)), None)
            for side in (here, there, kept)
        )
        if own is None:
            continue
        if next(_around(network, deciding), None) not in changed:
            if network in here:
                kept[network] = own
        elif other is None or other.volume != own.volume:
            for matching in list(_around(network, kept)):
                del kept[matching]
        else:
            common = replace(common_export(own, other), network=str(network))
            is_listed = network in here and (common == own or network in there)
            if is_listed or wider is None or replace(wider, network=common.network) != common:
                kept[network] = common
    return kept


def _around(network: Network, networks: Collection[Network]) -> Iterator[Network]:
    """Yield those of some networks that have all the clients of one, from the narrowest."""
    for length in range(network.prefixlen, -1, -1):
        if (wider := network.supernet(new_prefix=length)) in networks:
            yield wider
