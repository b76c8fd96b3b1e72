"""Splits placement groups by multiplying their number.

A segment's group is a hash modulo the group count. When the count grows from `n` to a multiple of
`n`, every segment of the new group `g` comes from the old group `g % n`, whose members and list
epoch `g` inherits. The maps before and after a split therefore place every segment identically: no
data moves, and no writer needs to be fenced. The groups of all storage classes split together.

Only the meaning of a group number changes, so a split is refused while moves or jobs hold one.
"""

from __future__ import annotations

import msgspec

from cfs.core.errors import Refused
from cfs.core.kv import Reader, Writer
from cfs.core.root import commands, jobs, records
from cfs.core.root.records import ClusterRecord, JobState, PlacementRecord

GROUPS_MAX = 16_384
"""The most groups after a split. Root replicas read them all at every change of the map."""
SMALL_CLUSTER_GROUPS = 256
"""A cluster that needs no more groups than this keeps the number that its operator chose."""
GROUP_JOBS = frozenset({"repair", "drain", "rebalance", "tidy", "shorten", "reencode"})
"""The kinds of job that hold group numbers while they run.

A paused or failed job reads the groups again when it resumes. A cursor that ascends through the
groups stays valid, because no group gets a lower number.
"""


def split(kv: Writer, command: commands.SplitGroups) -> int:
    """Raise the number of placement groups, and return how many were added."""
    cluster = records.get(kv, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    old, new = cluster.placement_count, command.count
    if new == old:
        return 0
    check_count(old, new, limit(cluster))
    if reason := obstacle(kv):
        raise Refused(
            f"placement groups cannot be split while {reason}: try again when the job has ended "
            "(cfs admin jobs)"
        )
    parents = records.get_all(kv, PlacementRecord, records.PLACEMENT_PREFIX)
    for group in range(old, new * (len(cluster.classes) + 1)):
        records.put_list(kv, group, parents[group // new * old + group % old])
    grown = msgspec.structs.replace(cluster, placement_count=new)
    kv.put(records.CLUSTER_KEY, records.encode(grown))
    records.bump(kv, placed=True)
    return new - old


def limit(cluster: ClusterRecord) -> int:
    """Return the most groups that a split can give each storage class."""
    return GROUPS_MAX // (len(cluster.classes) + 1)


def check_count(old: int, new: int, most: int = GROUPS_MAX) -> None:
    """Raise Refused unless `old` placement groups can be split into `new` ones."""
    if new < old:
        problem = "groups cannot be merged"
    elif new > most:
        problem = f"the limit for a split is {most} groups"
    elif new % old:
        problem = "every group must split into equal parts"
    else:
        return
    advice = f"use a multiple of {old}, such as {2 * old}" if 2 * old <= most else "keep them"
    raise Refused(f"the {old} placement groups cannot become {new}, because {problem}: {advice}")


def obstacle(kv: Reader) -> str:
    """Describe the work that prevents a split now; empty if there is none."""
    for job in jobs.read_jobs(kv):
        if job.kind in GROUP_JOBS and job.state == JobState.RUNNING:
            return f"job {job.number} ({job.kind}) is running"
    groups = records.get_all(kv, PlacementRecord, records.PLACEMENT_PREFIX)
    return "a stopped job has unfinished moves" if any(group.move for group in groups) else ""


def target_count(count: int, nodes: int, groups_per_node: int, most: int = GROUPS_MAX) -> int:
    """Return the group count that automatic splitting aims for, which is at least `count`."""
    needed = nodes * groups_per_node
    if needed > SMALL_CLUSTER_GROUPS:
        while count < needed and 2 * count <= most:
            count *= 2
    return count
