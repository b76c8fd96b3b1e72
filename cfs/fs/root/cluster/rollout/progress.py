"""The stored parameters and position of an upgrade job, and the orders that follow from them.

    stage ─> (evacuate ─> activate ─> soak) for each wave ─> commit
      └──────────┴────────────┴─────────┴─> roll_back, for each wave in reverse ─> rolled_back

Orders depend only on the replicated job record, so an agent never acts on a decision that the next
leader does not know. The cursor is `Progress` as a msgpack map. The two releases of an upgrade take
turns running the same job: a later release may add fields with defaults, and nothing else.
"""

from __future__ import annotations

import enum
import functools
from typing import Any

import msgspec

from cfs.core.api.rollout import Order, State
from cfs.core.errors import Malformed
from cfs.core.releases import check_source, check_version
from cfs.core.root.records import JobRecord, JobState

KIND = "upgrade"
DURATION_S_MAX = 86_400


class Spec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of `cfs admin upgrade start`."""

    version: str
    source: str
    soak_s: int
    wave_soak_s: int
    timeout_s: int
    max_slowdown: float
    canary: str = ""
    allow_downtime: bool = False
    allow_degraded: bool = False


class Phase(enum.StrEnum):
    """The step that a rollout is working on."""

    STAGE = "stage"
    EVACUATE = "evacuate"
    ACTIVATE = "activate"
    SOAK = "soak"
    COMMIT = "commit"
    ROLL_BACK = "roll_back"
    ROLLED_BACK = "rolled_back"


class Wave(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A batch of machines that restart together during an upgrade, and the nodes they run."""

    machines: tuple[str, ...]
    nodes: tuple[int, ...]


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """The plan of a rollout and its position in that plan."""

    rollout: str
    """The id of this upgrade attempt; an upgrade resumed after a rollback gets a new one."""
    waves: tuple[Wave, ...]
    phase: Phase = Phase.STAGE
    wave: int = 0
    baseline_s: dict[str, float] = {}
    """The old version's mean latency by RPC method."""
    reason: str = ""
    """Why the rollout is rolled back."""
    tolerated: tuple[str, ...] = ()
    """The kinds of problems that existed before the rollout, and do not fail its checks."""

    @property
    def machines(self) -> list[str]:
        """All machines, in the order of their upgrade."""
        return [name for wave in self.waves for name in wave.machines]

    @property
    def reached(self) -> tuple[Wave, ...]:
        """The batches of machines that the upgrade has reached, including the current one."""
        return self.waves[: self.wave + 1]

    @property
    def avoid_leaders(self) -> tuple[int, ...]:
        """The nodes that should not lead a Raft group now."""
        quiet = self.phase in (Phase.STAGE, Phase.COMMIT, Phase.ROLLED_BACK)
        return () if quiet else self.waves[self.wave].nodes

    def goal(self, wave: int) -> State:
        """Return the upgrade state that one batch of machines should now be in."""
        if self.phase == Phase.COMMIT:
            return State.COMMITTED
        if wave < self.wave:
            return State.ACTIVE
        if self.phase in (Phase.ROLL_BACK, Phase.ROLLED_BACK):
            return State.REVERTED
        started = wave == self.wave and self.phase in (Phase.ACTIVATE, Phase.SOAK)
        return State.ACTIVE if started else State.STAGED


def read_spec(values: dict[str, Any]) -> Spec:
    """Decode and validate an upgrade job's parameters. Raises Malformed, Refused."""
    try:
        spec = msgspec.convert(values, Spec)
    except msgspec.ValidationError as error:
        raise Malformed(f"the upgrade's parameters are invalid: {error}") from None
    check_version(spec.version)
    check_source(spec.source)
    durations = {"soak": spec.soak_s, "wave-soak": spec.wave_soak_s, "timeout": spec.timeout_s}
    for option, seconds in durations.items():
        if not 1 <= seconds <= DURATION_S_MAX:
            raise Malformed(f"--{option} is {seconds} s; choose between 1s and 1d")
    if not 1 <= spec.max_slowdown <= 1000:
        raise Malformed(f"--max-slowdown is {spec.max_slowdown}; choose between 1 and 1000")
    return spec


@functools.lru_cache(maxsize=8)
def read_progress(cursor: bytes) -> Progress | None:
    """Decode an upgrade job's stored progress; None until the upgrade is planned."""
    return msgspec.msgpack.decode(cursor, type=Progress) if cursor else None


def order_for(job: JobRecord, machine: str) -> Order | None:
    """Return the instruction for a machine's upgrade agent; None if the upgrade omits it."""
    progress = read_progress(job.cursor)
    if progress is None:
        return None
    wave = next((n for n, wave in enumerate(progress.waves) if machine in wave.machines), None)
    if wave is None:
        return None
    abandoned = job.state == JobState.CANCELLED and progress.phase != Phase.COMMIT
    spec = read_spec(job.spec)
    return Order(
        rollout=progress.rollout,
        goal=State.REVERTED if abandoned else progress.goal(wave),
        version=spec.version,
        source=spec.source,
        timeout_s=spec.timeout_s,
    )
