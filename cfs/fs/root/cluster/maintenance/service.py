"""Starts, reports and ends the maintenance of machines, on the root leader."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from cfs.core.api import admin
from cfs.core.api.cluster import NodeState, Role
from cfs.core.errors import Malformed, NotFound, Refused, Unavailable
from cfs.fs.root.cluster import event_texts, kinds
from cfs.fs.root.cluster.health import conditions, survival
from cfs.fs.root.cluster.health.shortfalls import read_shortfalls
from cfs.fs.root.cluster.health.status import GatewayStates, StatusBuilder
from cfs.fs.root.cluster.maintenance.machines import (
    Machine,
    check_dispensable,
    find_machine,
    machine_name,
)
from cfs.fs.root.cluster.maintenance.windows import WINDOWS, Window, Windows
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.clocks import format_duration
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

DURATION_S_MAX = 7 * 86_400
"""The longest window. A machine that is away for longer should be drained."""
POLL_S = 2.0
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Maintenance:
    """The maintenance feature. `upgrading` says whether a canary upgrade restarts machines."""

    def __init__(
        self,
        replica: RootReplica,
        windows: Windows,
        status: StatusBuilder,
        *,
        gateways: Callable[[], GatewayStates],
        upgrading: Callable[[], object],
    ) -> None:
        self._replica = replica
        self._windows = windows
        self._status = status
        self._gateways = gateways
        self._upgrading = upgrading
        self._worker = Worker("maintenance")
        self.feature = Feature(
            tables=[WINDOWS],
            commands={
                admin.MaintenanceStart: self._start,
                admin.MaintenanceEnd: self._end,
                admin.MaintenanceList: self._list,
            },
            workers=[Duty(self._worker, self._run)],
            troubles=lambda: in_maintenance(windows.open(), replica.now_ms()),
        )

    async def _start(self, request: admin.MaintenanceStart, by: str) -> admin.MaintenanceWindow:
        if not 0 < request.duration_s <= DURATION_S_MAX:
            raise Malformed(
                f"maintenance lasts from 1 s to {format_duration(DURATION_S_MAX)}: for a longer "
                "outage, use cfs node drain"
            )
        stored = self._windows.stored
        async with stored.locked() as windows:  # so that two operators cannot both pass the check
            machine = self._find(request.node)
            now_ms = self._replica.now_ms()
            others = [window for window in windows if not _covers(window, machine)]
            self._check(machine, [window for window in others if window.is_open(now_ms)])
            window = Window(
                machine=machine.name,
                nodes=tuple(node.node_id for node in machine.nodes),
                gateways=machine.gateways,
                started_ms=now_ms,
                until_ms=now_ms + 1000 * request.duration_s,
                started_by=by,
            )
            await stored.put([*others, window])
        duration = format_duration(request.duration_s)
        await self._replica.note(event_texts.MAINTENANCE_STARTED(machine.name, duration, by))
        return self._describe(window)

    async def _end(self, request: admin.MaintenanceEnd, _by: str) -> admin.MaintenanceEnded:
        try:
            machine = self._find(request.node)
        except NotFound:  # its gateway is stopped, or its nodes were removed
            machine = Machine(machine_name(request.node), (), (request.node,))
            if not any(_covers(window, machine) for window in self._windows.open()):
                raise
        ended = await self._remove(lambda window: _covers(window, machine))
        return admin.MaintenanceEnded(machine=machine.name, changed=ended)

    async def _list(self, _request: admin.MaintenanceList, _by: str) -> admin.MaintenanceWindows:
        return admin.MaintenanceWindows(windows=tuple(map(self._describe, self._windows.open())))

    async def _run(self) -> None:
        def is_over(window: Window) -> bool:
            return not window.is_open(self._replica.now_ms())

        async def step() -> None:
            if any(map(is_over, self._windows.stored.get())):
                await self._remove(is_over)

        await run_periodically(
            step,
            POLL_S,
            rests=lambda: not self._windows.stored.get(),
            worker=self._worker,
            failure_event="root_worker_failed",
        )

    async def _remove(self, selects: Callable[[Window], bool]) -> bool:
        async with self._windows.stored.locked() as windows:
            ended = [window for window in windows if selects(window)]
            await self._windows.stored.put([window for window in windows if window not in ended])
        for window in ended:
            await self._replica.note(event_texts.MAINTENANCE_ENDED(window.machine))
        return bool(ended)

    def _find(self, name: str) -> Machine:
        gateways = [gateway.name for gateway in self._gateways()[0]]
        return find_machine(name, (record.node for record in self._replica.nodes()), gateways)

    def _check(self, machine: Machine, others: list[Window]) -> None:
        """Raise Refused or Unavailable unless a machine may be stopped now."""
        if self._upgrading():
            raise Refused("an upgrade is in progress: wait until it has ended (cfs admin jobs)")
        if machine.nodes and all(node.state == NodeState.OUT for node in machine.nodes):
            raise Refused(f"{machine.name} is out, and its rebuild has begun: start it first")
        statuses, cluster_map = self._status.nodes(), self._status.map
        if any(node.state in _SERVING and node.heartbeat is None for node in statuses):
            raise Unavailable("the new root leader has not heard from every node yet: try again")
        mine = {node.node_id for node in machine.nodes}
        theirs = {node_id for window in others for node_id in window.nodes}
        unreached = conditions.unreachable_ids(conditions.probe_errors(statuses))
        absent = {n.node_id for n in cluster_map.nodes if n.main_id in theirs}
        stored = self._replica.nodes()
        faulty = survival.absences(stored, survival.stores_of(statuses), unreached)
        leaving = {n.node_id for n in cluster_map.nodes if n.main_id in mine}
        if leaving:
            check_dispensable(
                machine.name,
                cluster_map,
                statuses,
                leaving=leaving,
                absent=absent,
                lacking=survival.lost_positions(faulty) | survival.unconfirmed(stored),
                known=read_shortfalls(self._replica.state, survival.stores_of(statuses)),
            )

    def _describe(self, window: Window) -> admin.MaintenanceWindow:
        nodes = [node for node in self._status.map.nodes if node.main_id in window.nodes]
        ids = {node.node_id for node in nodes if node.role == Role.META and node.state in _SERVING}
        beats = [node.heartbeat for node in self._status.nodes() if node.node_id in ids]
        gateways, addresses = self._gateways()
        own = [gateway for gateway in gateways if gateway.name in window.gateways]
        holders = ("", *window.gateways) if own else ()  # an address without one is moving
        return admin.MaintenanceWindow(
            machine=window.machine,
            nodes=tuple(node.name for node in nodes if not node.parent),
            gateways=tuple(gateway.name for gateway in own),
            until_ms=window.until_ms,
            started_by=window.started_by,
            # A process that the new root leader has not heard from may lead a group.
            leads=sum(sum(g.role == "leader" for g in b.groups) if b else 1 for b in beats),
            addresses=tuple(item.address for item in addresses if item.gateway in holders),
        )


def in_maintenance(windows: list[Window], now_ms: int) -> Iterator[Problem]:
    """Report the open windows. They lower the health, so that no upgrade or drill starts."""
    for window in windows:
        left = format_duration((window.until_ms - now_ms) / 1000)
        yield Problem(
            kinds.MAINTENANCE,
            f"{window.machine} is in maintenance for another {left}: when it is back, run "
            f"cfs node maintenance {window.machine} --end",
        )


def _covers(window: Window, machine: Machine) -> bool:
    return (
        window.machine == machine.name
        or any(node.node_id in window.nodes for node in machine.nodes)
        or not set(window.gateways).isdisjoint(machine.gateways)
    )
