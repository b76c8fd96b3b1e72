"""The kinds of problems with maintenance, copied nodes, the time, upgrades and restores."""

from __future__ import annotations

from cfs.core.times import DAY_S, HOUR_S, MINUTE_S
from cfs.fs.root.runtime.problems import INFO, WARNING, Kind

MAINTENANCE = Kind(
    name="maintenance",
    severity=INFO,
    after_s=0,
    fact="a machine is in maintenance, so its data is not rebuilt while it is down",
    action="when it is back, run cfs node maintenance NAME --end",
    shown_to_viewers=True,
)
NODE_COPIED = Kind(
    name="node_copied",
    severity=WARNING,
    after_s=0,
    fact="a second process with the identity of a running node was refused",
    action="find the copy of the machine, and empty its directory and disks",
)
TIME_LEAPED = Kind(
    name="time_leaped",
    severity=WARNING,
    fact="most clocks have jumped, or the cluster was off for days, so expiry is delayed",
    action="correct the clocks, or run cfs admin clock --accept",
)
LEVEL_BEHIND = Kind(
    name="level_behind",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="a node has not reached the cluster's feature level after an upgrade",
    action="check the node's log",
)
UPGRADE_OPEN = Kind(
    name="upgrade_open",
    severity=INFO,
    after_s=DAY_S,
    fact="all nodes support a higher feature level than the cluster uses",
    action="once you no longer need to roll back, run cfs admin upgrade finish",
)
RESTORE_HELD = Kind(
    name="restore_held",
    severity=WARNING,
    after_s=HOUR_S,
    fact="after a metadata restore, replication and all deletions wait for an administrator",
    action="save any newer files from the second site or backups, then run cfs admin release",
)
