"""The events of elections, maintenance, and reverted or copied nodes."""

from __future__ import annotations

from cfs.core.root.event_texts import Wording

LEADER = Wording("leader", "leader", "{} leads the root group")
MAINTENANCE_STARTED = Wording("maintenance_started", "node", "{} is in maintenance for {}, by {}")
MAINTENANCE_ENDED = Wording("maintenance_ended", "node", "the maintenance of {} has ended")
GONE_BACK = Wording(
    "gone_back", "node", "a disk of {} has gone back in time, as after a revert to a snapshot"
)
METADATA_GONE_BACK = Wording(
    "metadata_gone_back", "cluster", "the metadata has gone back in time, and counts as restored"
)
COPY_REFUSED = Wording(
    "copy_refused", "node", "a second process with the identity of {} was refused (address {})"
)
