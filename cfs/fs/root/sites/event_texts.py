"""The events of replication, failover and failback."""

from __future__ import annotations

from cfs.core.root.event_texts import Wording

REPLICATION_BEGUN = Wording("replication_begun", "site", "replication from {} to {} begins")
REPLICATION_LIMITED = Wording(
    "replication_limited", "site", "{} set the rate limit of replication to {}"
)
REPLICATION_PAUSED = Wording("replication_paused", "site", "{} paused replication")
REPLICATION_RESUMED = Wording("replication_resumed", "site", "{} resumed replication")
SPACE_RELEASED = Wording(
    "space_released", "site", "out of space: released the data of files that {} has deleted"
)
SITE_FORGOTTEN = Wording("site_forgotten", "site", "{} was forgotten: {} is the only site")
FAILED_BACK = Wording("failed_back", "site", "failback: {} replicates from {} again")
PROMOTED = Wording(
    "promoted", "site", "failover: {} is the primary (term {}), with all changes of {}"
)
PROMOTED_ALONE = Wording(
    "promoted_alone",
    "site",
    "failover: {} is the primary (term {}), without the last changes of {}, "
    "which wait for cfs failback",
)
DIVERGED = Wording(
    "diverged", "site", "failover: {} has taken over; the last changes of {} wait for cfs failback"
)
HANDED_OVER = Wording(
    "handed_over", "site", "failover: {} has handed over to {} and is the secondary"
)
RIGHT_WITHDRAWN = Wording("right_withdrawn", "site", "the {} was {}, to match a withdrawal at {}")
SESSIONS_WITHDRAWN = Wording(
    "sessions_withdrawn",
    "site",
    "all temporary S3 keys and sign-on sessions were ended, because {} may have revoked them",
)
MORE_WITHDRAWN = Wording(
    "more_withdrawn",
    "site",
    "{} more entries were withdrawn to match {}; the leader's log names them",
)
