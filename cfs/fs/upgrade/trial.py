"""One machine's durable state in a rollout, and its transitions (`cfs.core.api.rollout.State`).

The state is stored before the machine is changed, and every transition can be repeated, so a
restarted agent continues where it was. The machine rolls back without an order if the new version
does not start, if one of its processes ends, or if the root leader stays unreachable: a broken
version may be the reason why no order arrives.

The file is `Record` as a JSON object. The next release reads it, and may only add fields.
"""

from __future__ import annotations

import contextlib
from typing import Any

import msgspec

from cfs.core.api.rollout import ERROR_MAX, SETTLED, Order, State
from cfs.core.errors import CfsError, Corrupt
from cfs.core.formats import UNREADABLE
from cfs.core.releases import check_version
from cfs.fs.disk.whole import StateFile
from cfs.fs.upgrade.mounts import Known, Mounts
from cfs.fs.upgrade.packages import Packages
from cfs.fs.upgrade.services import Services
from cfs.net.log import LOG

SILENCE_S = 40.0
"""How long a machine that cannot reach the cluster waits before it rolls its upgrade back.

This time without a root leader is less than the 60 s that programs wait.
"""
REVERT_S = 900.0
"""The start timeout of a service during an upgrade rollback; the same as in its systemd unit."""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The stored state of the machine's last rollout."""

    rollout: str = ""
    state: State = State.IDLE
    version: str = ""
    previous: str = ""
    timeout_s: int = 0
    units: tuple[str, ...] = ()
    """The systemd units that were running before the switch to the new release."""
    instances: dict[str, str] = {}
    """The ids of the processes started with the new release, used to detect their restarts.

    See `Services.instances`.
    """
    passed: bool = False
    """Whether the upgrade has passed its checks on all machines, which rules out a rollback."""
    error: str = ""
    mounts: tuple[Known, ...] = ()
    """The mounts before the switch to the new release."""
    forced: bool = False
    """Whether the rollback had to kill or replace a mount's daemon."""


class Trial:
    """The state machine that stages, activates, commits or reverts an upgrade on one machine.

    It moves towards the state that the root leader orders.
    """

    def __init__(
        self, file: StateFile, packages: Packages, services: Services, mounts: Mounts
    ) -> None:
        self._file = file
        self._packages = packages
        self._services = services
        self._mounts = mounts
        self._staging: Record | None = None
        try:
            self.record = msgspec.json.decode(file.read() or b"{}", type=Record)
        except UNREADABLE as error:
            raise Corrupt(
                f"the upgrade agent's state cannot be read ({error}); check the link "
                "/opt/cfs/current, then empty /var/lib/cfs-upgrade"
            ) from None

    @property
    def reported(self) -> Record:
        """The state for the root leader, whose rollback must also wait for unfinished staging."""
        return self._staging or self.record

    def step(self, order: Order, silent_s: float) -> None:
        """Advance this machine's upgrade by at most one state transition.

        `silent_s` is the time without a reply from the leader.

        Blocks. Raises CfsError or OSError if the step has to be repeated.
        """
        record = self.record
        goal = order.goal if order.rollout == record.rollout else None
        if record.state in SETTLED:
            self._packages.clean_up()
            if goal is None and order.goal == State.STAGED:
                self._stage(order)
        elif record.passed or (record.state, goal) == (State.ACTIVE, State.COMMITTED):
            self._commit()
        elif record.state == State.REVERTING:
            self._revert()
        elif record.state == State.STAGED:
            self._leave_staged(goal)
        elif goal == State.REVERTED:
            self._fail("")
        elif record.state == State.ACTIVATING:
            self._activate()
        else:
            self._watch(silent_s)

    def _stage(self, order: Order) -> None:
        record = Record(
            rollout=order.rollout,
            state=State.STAGED,
            version=check_version(order.version),
            previous=self._packages.current(),
            timeout_s=order.timeout_s,
        )
        try:
            self._services.require_version(record.previous)
        except CfsError as error:  # nothing is deleted: a process may be running that version
            self._store(record, state=State.REVERTED, error=_brief(error))
            return
        self._staging = msgspec.structs.replace(record, state=State.STAGING)
        try:
            self._packages.stage(record.version, order.source, record.timeout_s)
        except (CfsError, OSError) as error:
            self._withdraw(record, error)
        else:
            self._store(record)
        finally:
            self._staging = None

    def _leave_staged(self, goal: State | None) -> None:
        record = self.record
        if goal == State.REVERTED:
            self._withdraw(record, "")
        elif goal == State.ACTIVE:
            try:
                self._mounts.probe(record.version, record.timeout_s)
            except (CfsError, OSError) as error:
                self._withdraw(record, error)
            else:
                units, mounts = self._services.units(), self._mounts.describe()
                self._store(record, state=State.ACTIVATING, units=units, mounts=mounts)

    def _activate(self) -> None:
        record = self.record
        try:
            self._packages.select(record.version, fallback=record.previous)
            for unit in record.units:
                self._services.restart(unit, record.version, record.timeout_s)
            started = self._services.instances(record.units)
            self._mounts.hand_over(record.version, record.timeout_s)
            self._services.require_mount_unit(record.version)
            instances = self._services.instances(())
        except (CfsError, OSError) as error:
            self._fail(error)
        else:
            instances |= {unit: started.get(unit, "ended") for unit in record.units}
            self._store(record, state=State.ACTIVE, instances=instances)

    def _watch(self, silent_s: float) -> None:
        record = self.record
        running = self._services.instances(record.units)
        if ended := [name for name, was in record.instances.items() if running.get(name) != was]:
            self._fail(f"{' and '.join(ended)} stopped or restarted")
        elif silent_s > SILENCE_S:
            self._fail(f"the root leader was unreachable for {silent_s:.0f} s")
        elif record.version != record.previous and not record.error:
            # Only reported: the cause may affect all machines, which must not restart together.
            self._store(record, error=_brief(self._mounts.errors()))

    def _fail(self, reason: object) -> None:
        # In memory first, so that a full disk cannot prevent the rollback.
        error = self.record.error or _brief(reason)
        self.record = msgspec.structs.replace(self.record, state=State.REVERTING, error=error)
        self._write(self.record)
        self._revert()

    def _revert(self) -> None:
        record, failures = self.record, []
        self._packages.select(record.previous, fallback=record.previous)
        for unit in record.units:
            try:
                self._services.restart(unit, record.previous, REVERT_S)
            except CfsError as error:
                failures.append(error)
        for mount in self._mounts.to_restore(record.mounts):
            try:
                self._mounts.restore(mount, record.previous, self._note_force)
            except CfsError as error:
                failures.append(error)
        if failures:
            raise failures[0]
        self._services.require_mount_unit(record.previous)
        self._withdraw(self.record, record.error)

    def _note_force(self) -> None:
        self.record = msgspec.structs.replace(self.record, forced=True)
        with contextlib.suppress(CfsError, OSError):  # a full disk must not prevent the rollback
            self._write(self.record)

    def _withdraw(self, record: Record, reason: object) -> None:
        """Discard a new release that no process runs, and record the upgrade as reverted."""
        self._packages.discard(record.version)
        self._packages.clean_up()
        self._store(record, state=State.REVERTED, error=_brief(reason))

    def _commit(self) -> None:
        self._store(self.record, passed=True)
        self._packages.install(self.record.version)
        self._store(self.record, state=State.COMMITTED)
        self._packages.clean_up()

    def _store(self, base: Record, **changes: Any) -> None:
        record = msgspec.structs.replace(base, **changes)
        if record != self.record:
            self._write(record)
            self.record = record

    def _write(self, record: Record) -> None:
        LOG.info("upgrade_state", state=record.state, version=record.version, error=record.error)
        self._file.write(msgspec.json.encode(record))


def _brief(reason: object) -> str:
    return str(reason).encode(errors="replace").decode()[:ERROR_MAX]
