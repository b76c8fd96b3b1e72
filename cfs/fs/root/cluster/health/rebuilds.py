"""Reports the rebuilds that are due, why some cannot run, and whether the next one would fit."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from cfs.core.api.cluster import NodeState, Role
from cfs.core.root.records import NodeRecord
from cfs.core.root.settings import SettingsRecord
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.conditions import join_names
from cfs.fs.root.cluster.health.detector import disks_lacking, lists_no_lost_disk
from cfs.fs.root.cluster.health.supply import Stores, Supply
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.problems import Cause, Effect, Problem

CHECKED_MAX = 3
"""The number of nodes whose loss is tried in advance. Those with the most data are the hardest."""
_NOT_REBUILT = Effect(Role.STORAGE, "no other disk can take the missing data")
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Rebuilds:
    """The outlook for the data of nodes that are out or have lost disks, in one status."""

    def __init__(
        self,
        supplies: Sequence[Supply],
        records: Sequence[NodeRecord],
        stores: Stores,
        settings: SettingsRecord,
    ) -> None:
        self._supplies, self._stores, self._settings = supplies, stores, settings
        self._records = {record.node.node_id: record for record in records}
        self._out = {n for n, r in self._records.items() if r.node.state == NodeState.OUT}
        self.blocked: set[int] = set()
        """The nodes some of whose data cannot be rebuilt anywhere."""
        self._obstacles = [problem for each in supplies for problem in self._obstacles_in(each)]

    def troubles(self, in_maintenance: Collection[int]) -> Iterator[Problem]:
        """Report the missing disks, and the rebuilds that run or are blocked."""
        has_parity = all(each.storage_class.profile.parity for each in self._supplies)
        for node_id, record in self._records.items():
            stats = self._stores.get(node_id)
            if record.node.state not in _SERVING or stats is None:
                continue
            count = disks_lacking(record, stats)
            is_complete = len(stats.usable_disks) >= record.disk_count
            if count and is_complete and stats.lost_ms not in (0, record.mended_ms):
                yield _replaced_disks(record, count, is_blocked=node_id in self.blocked)
            elif count > sum(disk.hung for disk in stats.disks):  # those are reported as hung
                is_rebuilt = node_id not in (*self.blocked, *in_maintenance) and has_parity
                grace_s = self._settings.grace_s if is_rebuilt else None
                yield _missing_disks(
                    record, count, grace_s, is_listed=not lists_no_lost_disk(stats)
                )
        repaired = self._out - self.blocked
        lists = (members for each in self._supplies for members in each.lists)
        if repaired and (count := sum(not repaired.isdisjoint(members) for members in lists)):
            yield _repairing(count)
        yield from self._obstacles

    def missing_devices(self) -> dict[int, int]:
        """Return how many devices the nodes lack for their stacks."""
        return {
            node_id: count
            for each in self._supplies
            for node_id, depth in each.depths.items()
            if (count := depth - each.devices(node_id)) > 0
        }

    def notes(self) -> Iterator[Problem]:
        """Warn if a rebuild could start after the loss of a machine, but would not fit."""
        for each in self._supplies:
            if any(self._records[node_id].node.state not in _SERVING for node_id in each.loads):
                continue
            for node_id, _ in each.loads.most_common(CHECKED_MAX):
                shortage = each.shortage({node_id: 0})
                if shortage.room and not shortage.domains and node_id not in self.blocked:
                    yield _would_not_fit(each, each.name_of(node_id), shortage.room)
                    break

    def _obstacles_in(self, supply: Supply) -> Iterator[Problem]:
        out = self._out & supply.loads.keys()
        excesses = {n: excess for n in sorted(supply.loads) if (excess := supply.excess(n))}
        if lost := out | set(filter(supply.is_diskless, excesses)):
            shortage = supply.shortage(dict.fromkeys(lost, 0))
            if shortage.domains:
                yield _no_spare(supply, self._block(sorted(lost)))
            elif shortage.room:
                yield _no_room(supply, self._block(sorted(lost)), shortage.room)
        for node_id in sorted(excesses.keys() - lost):
            kept = supply.kept(node_id)
            shortage = supply.shortage({node_id: kept})
            offered = excesses[node_id] if kept else supply.loads[node_id]
            movable = offered - shortage.domains - shortage.room
            if kept and shortage.domains:
                yield _no_spare(supply, self._block([node_id]))
            elif excesses[node_id] > movable:
                yield _no_room(supply, self._block([node_id]), excesses[node_id] - movable)

    def _block(self, nodes: Sequence[int]) -> str:
        self.blocked.update(nodes)
        return join_names(self._records[node_id].node.name for node_id in nodes)


def _missing_disks(
    record: NodeRecord, count: int, grace_s: float | None, *, is_listed: bool
) -> Problem:
    remedy = "replace them (cfs node replace-disk)"
    if not is_listed:
        remedy = "add others in their place (cfs node add-disk)"
    total = max(count, record.disk_count)
    message = (
        f"storage node {record.node.name} lacks {count} of {total} disks with its "
        f"data: mount them and check that storage.disks in its cfs.toml lists them, or {remedy}"
    )
    outlook = ""
    if grace_s is not None:
        outlook = f"the missing data is rebuilt {grace_s:.0f} s after the failure (cfs admin jobs)"
        message += (
            f"; their data is rebuilt {grace_s:.0f} s after they went missing (cfs admin jobs)"
        )
    return Problem(
        kinds.DISK_MISSING, message, Cause(Role.STORAGE, record.node.node_id, outlook=outlook)
    )


def _replaced_disks(record: NodeRecord, count: int, *, is_blocked: bool) -> Problem:
    advice = "add a disk, or delete data" if is_blocked else "follow the rebuild (cfs admin jobs)"
    message = (
        f"storage node {record.node.name} has new disks in place of {count} of "
        f"{record.disk_count}, and still lacks some of their data: {advice}"
    )
    return Problem(kinds.DISK_MISSING, message, Cause(Role.STORAGE, record.node.node_id))


def _repairing(count: int) -> Problem:
    return Problem(
        kinds.GROUPS_INCOMPLETE,
        f"{count} placement groups have a member that is out: follow the repair with cfs "
        "admin jobs",
        Effect(Role.STORAGE, "the missing data is being rebuilt (cfs admin jobs)"),
    )


def _no_spare(supply: Supply, names: str) -> Problem:
    if supply.is_stacked:
        return Problem(
            kinds.REBUILD_BLOCKED,
            f"the data of {names}{supply.in_class} cannot be rebuilt, because too few devices are "
            f"left for the profile: bring back what has failed, or add {_disks(supply)}",
            _NOT_REBUILT,
        )
    return Problem(
        kinds.REBUILD_BLOCKED,
        f"the data of {names}{supply.in_class} cannot be rebuilt, because no other machine is "
        f"available for it: bring back what has failed, or add a machine with {_disks(supply)}",
        _NOT_REBUILT,
    )


def _no_room(supply: Supply, names: str, positions: int) -> Problem:
    return Problem(
        kinds.REBUILD_BLOCKED,
        f"about {_amount(supply, positions)} of the data of {names}{supply.in_class} cannot be "
        "rebuilt, because the remaining space is kept for clients: bring back what has failed, "
        f"add {_disks(supply)}, delete data, or raise critical_share",
        Effect(Role.STORAGE, "the other disks have no room for all the missing data"),
    )


def _would_not_fit(supply: Supply, name: str, positions: int) -> Problem:
    return Problem(
        kinds.REBUILD_WOULD_NOT_FIT,
        f"if {name} fails, the other machines have no room for about {_amount(supply, positions)} "
        f"of its data{supply.in_class}: add {_disks(supply)}, or delete data",
    )


def _amount(supply: Supply, positions: int) -> str:
    return amount(round(positions * supply.position_bytes))


def _disks(supply: Supply) -> str:
    return f"{supply.storage_class.disks} disks".lstrip()
