"""Snapshots of simulated machines, which are put back or started as copies."""

from __future__ import annotations

import copy
from typing import Any

from msgspec.structs import replace

from cfs.fs.membership import moves
from tests.sim.machine import Machine


class Image:
    """A machine's directory and first disk, as a snapshot of its block devices has them."""

    def __init__(self, machine: Machine) -> None:
        self._name = machine.name
        self._disk = copy.deepcopy(machine.disk)
        self._disk.crash(None)
        self._pairs = machine.pairs.copy()
        self._notes = dict(machine.notes)
        self._files = dict(machine.files)

    def restore_disk(self, machine: Machine) -> None:
        """Put the disk back into a stopped machine."""
        assert not machine.up
        machine.disk, machine.pairs = copy.deepcopy(self._disk), self._pairs.copy()

    def restore(self, machine: Machine) -> None:
        """Put the disk and the node's directory back into a stopped machine."""
        self.restore_disk(machine)
        machine.notes = dict(self._notes)
        machine.files = {
            machine.name + path.removeprefix(self._name): data for path, data in self._files.items()
        }

    def clone(self, cluster: Any, host: str) -> Machine:
        """Return a stopped copy with another address. The cluster does not supervise it."""
        original = cluster.machines[self._name]
        machine = cluster.machine(original.role, host)
        del cluster.machines[host]
        machine.member_name, machine.serial = original.member_name, original.serial
        self.restore(machine)
        home = machine.home
        member = home.membership()
        node = home.load_map().node(member.node_id)
        home.write_moves(moves.extended((), [(node, (host, member.port))]))
        home.write_membership(replace(member, host=host))
        return machine
