"""Deliberate bugs in the grants under which the engine stores journal records."""

from __future__ import annotations

import sys
from typing import Any

from cfs.fs.meta.journal.records import Records
from tests.sim.bugs import bug
from tests.sim.journal_store import MemoryStore

LOST = "synced data is lost"


def _keep_grants_in(caller: str) -> None:
    original = Records.end_grants

    def end_grants(self: Any) -> None:
        if sys._getframe(1).f_code.co_name != caller:
            original(self)

    Records.end_grants = end_grants  # type: ignore[method-assign]


@bug(
    "a replay or collection misses the engine's records",
    script="journal_grants.a_journal_is_replayed",
    finds=LOST,
)
def granted_records_unread() -> None:
    _keep_grants_in("by_serial")


@bug(
    "the end of a grant misses the record that is being synced",
    script="journal_grants.a_journal_is_replayed_during_a_sync",
    finds=LOST,
)
def granted_record_in_flight() -> None:
    original = MemoryStore.revoke

    def revoke(self: Any, group: int, prefix: bytes) -> list[bytes]:
        taken = original(self, group, prefix)
        return [body for body in taken if not self.writing or body != self.writing.body]

    MemoryStore.revoke = revoke  # type: ignore[method-assign]


@bug("the engine does not sync its records", script="journal_grants.all_lose_power", finds=LOST)
def granted_record_unsynced() -> None:
    MemoryStore._sync = lambda _self: None  # type: ignore[method-assign, assignment]


@bug(
    "a freeze leaves the engine its grants",
    script="journal_grants.a_shard_is_frozen",
    finds="frozen shard has acknowledged",
)
def grant_outlives_freeze() -> None:
    _keep_grants_in("_close")


@bug(
    "an applied entry leaves the engine its grants",
    script="journal_grants.a_journal_is_committed",
    finds="outlives its journal",
)
def grant_outlives_journal() -> None:
    _keep_grants_in("_apply")


@bug(
    "a new term leaves the engine its grants",
    script="journal_grants.the_leader_is_deposed",
    finds="outlives its term",
)
def grant_outlives_term() -> None:
    _keep_grants_in("_notice_role")
