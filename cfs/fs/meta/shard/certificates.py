"""Lists the certificates that a shard's clients have shown, for a rotation of the CA.

The root leader knows which certificates it has issued, but not whether they have arrived. A client
therefore names its current one in each renewal. One of an older release shows only that of its
connection. The root leader decides which of them are outdated.
"""

from __future__ import annotations

from cfs.core.api.session import ShownCertificate
from cfs.core.meta import read
from cfs.fs.meta.shard.leader import ShardLeader


def shown(leader: ShardLeader) -> tuple[ShownCertificate, ...]:
    """Return a row for each open session whose process may be alive."""
    rows = []
    for session, record in read.sessions(leader.group.state).items():
        entry = leader.table.sessions.get(session)
        serial = 0 if entry is None else entry.serial or entry.peer.serial
        is_gone = entry is not None and entry.is_gone()
        if record.open and not is_gone and not leader.revocations.is_succeeded(session):
            rows.append(ShownCertificate(session=session, name=record.name, serial=serial))
    return tuple(rows)
