"""Finds the clients that the next step of a CA rotation would evict.

A client that misses the first step cannot verify the nodes after the second, and one that misses
the second is rejected after the third. Either is permanent, and strands its unsynced changes. So a
step needs proof from every open session: a certificate that was issued since the last step.

The other site has no session, but an eviction would end replication. Its proof is a request for the
cluster map with such a certificate.

Nodes are left to the command `RotateAuthority`. Other members without a session lose no data.
"""

from __future__ import annotations

from cfs.core.api.cluster import Role
from cfs.core.api.session import ShownCertificate
from cfs.core.errors import Refused
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.replica import RootReplica

NAMED_MAX = 16
"""The most clients that a refusal names."""


async def check_clients(replica: RootReplica, all_shards: AllShards) -> None:
    """Raise Refused unless each session and site has shown a certificate of this CA version."""
    rows: list[ShownCertificate] = []
    unknown: list[int] = []
    for shard, reply in (await all_shards.sessions(with_certificates=True)).items():
        if reply is None or reply.certificates is None:
            unknown.append(shard)
        else:
            rows.extend(reply.certificates)
    names = [f"{name} (session {s})" for s, name in sorted(_outdated(replica, rows).items())]
    names += (f"any of shard {s} (its leader is down or outdated)" for s in sorted(unknown))
    if len(names) > NAMED_MAX:
        names[NAMED_MAX:] = [f"{len(names) - NAMED_MAX} more"]
    if sites := _outdated_sites(replica):
        raise Refused(
            f"the old CA is still trusted, because site {', '.join(sites)} has not shown a new "
            "certificate: check that it runs and reaches this site, and run this again; if it "
            "will not return, promote this site if needed, and run cfs site forget NAME; or use "
            "--shut-out, after which the secondary must be rebuilt",
            clients=[*(f"site {name}" for name in sites), *names],
            sites=sites,
        )
    if names:
        raise Refused(
            "the old CA is still trusted, because these clients have not shown a new certificate: "
            f"{', '.join(names)}: wake each machine, let its upload finish or let it write to its "
            "directory, and run this again; if one will not return, run cfs admin sessions --end "
            "SESSION; or use --shut-out to evict them, and they lose their unsynced data",
            clients=names,
        )


def _outdated_sites(replica: RootReplica) -> list[str]:
    """Return the names of the sites that this node has not seen with a current certificate."""
    version, issued = replica.cluster().authority, admission.certificates(replica.state)
    valid = [c for c in issued if c.role == Role.SITE and not c.revoked]
    proven = {c.name for c in valid if c.authority == version and c.serial in replica.site_serials}
    return sorted({c.name for c in valid} - proven)


def _outdated(replica: RootReplica, rows: list[ShownCertificate]) -> dict[int, str]:
    """Return the names of the clients that no shard has seen with a current certificate."""
    version, issued = replica.cluster().authority, admission.certificates(replica.state)
    current = {c.serial for c in issued if c.authority == version}
    proven = {row.session for row in rows if row.serial in current}
    revoked = {c.name for c in issued} - {c.name for c in issued if not c.revoked}
    # Nodes have sessions too, but a client may have the name of a node.
    nodes = {c.name for c in issued if c.node_id} - {c.name for c in issued if not c.node_id}
    exempt = revoked | nodes
    return {r.session: r.name for r in rows if r.session not in proven and r.name not in exempt}
