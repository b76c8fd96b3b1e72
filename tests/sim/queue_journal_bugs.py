"""Deliberate bugs in queue journals, for the simulator and the crash tests; see `bugs`."""

from __future__ import annotations

from typing import Any

from cfs.fs.meta.journal.replayer import Replayer
from tests.sim.bugs import bug
from tests.sim.versions import set_in_all_versions


@bug("a queue journal is never replayed", "journal", logs=10, file=0, turns=0, finds="tree")
def queue_not_replayed() -> None:
    set_in_all_versions("cfs.core.meta.queue_journal", replays=lambda *_: iter(()))


@bug(
    "a new leader replays only its own records of a queue journal",
    script="queue_journals.the_lead_goes_to_a_replica_without_the_records",
    finds="synced names are lost",
)
def queue_not_collected() -> None:
    original = Replayer._collect

    async def collect(self: Any, fetch: Any) -> Any:
        return [record for record in await original(self, fetch) if not record.journal.is_queue]

    Replayer._collect = collect  # type: ignore[method-assign]
