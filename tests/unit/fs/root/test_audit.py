"""The audit log: its chain, its bounds, what it records and what it hides."""

from __future__ import annotations

import csv
import io
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from cfs.core import levels
from cfs.core.api import admin, audit, root
from cfs.core.api.audit import Action, Actor
from cfs.core.errors import Corrupt, Refused, Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.root import audit as log
from cfs.core.root import commands, records
from cfs.core.root.settings import SettingsRecord
from cfs.fs.display.audit_log import Verifier, as_csv, completed
from cfs.fs.membership import audit as reporting
from cfs.fs.root.access.api_tokens import TOKENS, StoredToken
from cfs.fs.root.cluster.audit import AuditLog, is_audited

ACTION = Action(
    name="set", outcome="ok", identity="admin", actor=Actor(user="zoë", via="cli", address="a")
)
CONTEXT = SimpleNamespace(peer=SimpleNamespace(role="admin", name="admin"))


def filled(count, action=ACTION):
    store = MemoryStore()
    for day in range(count):
        log.append(store, log.Audit(action=action, now_ms=day * log.DAY_MS))
    return store


def verify(store, anchor=""):
    verifier, head = Verifier(anchor), log.read_head(store)
    while not verifier.done:
        entries = log.read_entries(store, verifier.request.after, 2)
        verifier.add(
            admin.AuditPage(
                entries=entries, first=head.first, last=head.last, digest=head.digest.hex()
            )
        )
    return verifier


def key(number):
    return records.long_key(log.AUDIT_PREFIX, number)


def test_the_stored_formats_are_unchanged():
    action = b"\x97\xa3set\xa2ok\xa5admin\x93\xa4zo\xc3\xab\xa3cli\xa1a\xa2{}\xa0\x00"
    digest = b"\xc4\x20" + bytes.fromhex(
        "4c17abd5b7d3079fac9650188a4b60f20ebd462f4b671d25acdd07ef394f7f34"
    )
    assert commands.encode(log.Audit(action=ACTION)) == b"\x01\x93\xa5audit" + action + b"\x00"
    in_doubt = log.AuditWithExpiry(action=ACTION, now_ms=2, expiry_ms=1)
    assert commands.encode(in_doubt) == b"\x01\x94\xacaudit_expiry" + action + b"\x02\x01"
    assert filled(1).get(key(1)) == b"\x01\x95\x01\x00" + action + b"\xc4\x00" + digest
    assert filled(1).get(b"A") == b"\x01\x93\x01\x01" + digest
    token = StoredToken(
        token_id="i", name="n", role="viewer", digest=b"d", created_ms=1, expires_ms=2
    )
    assert (
        TOKENS.encode([token]) == b"\x92\x01\x91\x98\xa1i\xa1n\xa6viewer\xc4\x01d\x01\x02\xc2\x00"
    )


@pytest.mark.parametrize("number", [1, 3, 5])
def test_a_changed_or_removed_entry_is_found(number):
    store = filled(5)
    assert verify(store).count == 5
    store.put(key(number), store.get(key(number)).replace(b"admin", b"other"))
    with pytest.raises(Corrupt, match=f"entry {number} .* was altered"):
        verify(store)
    store.delete(key(number))
    log.append(store, log.Audit(action=ACTION))
    with pytest.raises(Corrupt, match=f"entry {number} .* is missing"):
        verify(store)


def test_an_anchor_exposes_a_recomputed_or_shortened_chain():
    anchor = verify(filled(3)).anchor
    assert verify(filled(5), anchor).count == 5
    with pytest.raises(Corrupt, match="does not match the anchor"):
        verify(filled(5, replace(ACTION, identity="other")), anchor)
    with pytest.raises(Corrupt, match="is missing"):
        verify(filled(2), anchor)
    with pytest.raises(Refused, match="newer anchor"):
        verify(filled(400), anchor)


def test_the_log_is_bounded_by_age_and_by_count(monkeypatch):
    assert verify(filled(400)).count == 366
    store = filled(20)
    store.put(records.SETTINGS_KEY, records.encode(SettingsRecord(audit_days=2.0)))
    log.append(store, log.Audit(action=ACTION, now_ms=20 * log.DAY_MS))
    assert verify(store).count == 3
    monkeypatch.setattr(log, "KEPT_MAX", 7)
    assert verify(filled(20)).count == 7


def test_secrets_are_hidden_at_any_depth_and_in_errors():
    arguments = {
        "name": "shown",
        "hash": b"hunter22",
        "url": "https://u:hunter22@host/p?sig=hunter22",
        "spec": {"accounts": [{"secret_key": "hunter22"}], "Password": "hunter22"},
    }
    assert "shown" in audit.describe(arguments)
    assert "hunter22" not in audit.describe(arguments)
    assert audit.failed(ACTION, "hunter22 is wrong", arguments).detail == "[redacted] is wrong"
    huge = audit.describe({"paths": ['"\\\n😀' * 100] * 100})
    assert len(huge) <= audit.ARGUMENTS_MAX
    assert json.loads(huge)


def test_csv_cells_are_never_formulas_or_several_lines():
    names = ["=cmd|' calc'!A1", " +1", "@x", 'a\n"b']
    entries = [log.read_entries(filled(1, replace(ACTION, detail=n)), 0, 1)[0] for n in names]
    cells = [row["detail"] for row in csv.DictReader(io.StringIO(as_csv(entries)))]
    assert cells == ["'=cmd|' calc'!A1", "' +1", "'@x", 'a\\n"b']


def test_a_command_is_audited_unless_its_rules_say_otherwise():
    assert admin.Rules("thing_list").audited
    assert is_audited(root.Admin(command="node_remove", arguments={"malformed": 1}))
    assert not is_audited(root.Admin(command="node_list", arguments={"malformed": 1}))
    assert not is_audited(admin.pack(admin.TrashKeep()))
    assert is_audited(admin.pack(admin.TrashKeep(keep_s=0)))


@pytest.mark.parametrize(("commits", "outcomes"), [(0, []), (1, ["started"]), (2, ["ok"])])
def test_a_command_runs_only_after_it_is_recorded(commits, outcomes):
    store, command = MemoryStore(), AsyncMock(return_value="reply")

    async def propose(entry):
        if log.read_head(store).last == commits:
            raise Unavailable("the leader has lost its quorum")
        return log.append(store, entry)

    replica = Mock(state=store, propose=propose, require=lambda: Mock(level=levels.newest()))
    replica.latest_ms = replica.earliest_ms = lambda: 1
    call = AuditLog(replica).handlers(command)["root.admin"], CONTEXT, admin.pack(admin.Collect())
    if commits:
        assert trio.run(*call, b"") == "reply"
    else:
        with pytest.raises(Unavailable):
            trio.run(*call, b"")
    assert command.await_count == len(outcomes)
    assert [entry.outcome for entry in completed(log.read_entries(store, 0, 9))] == outcomes


@pytest.mark.parametrize("level", [5, levels.newest()])
@pytest.mark.parametrize(("certain_days", "first"), [(0, 1), (1, 1), (700, 6)])
def test_entries_expire_only_by_a_time_that_is_certain(level, certain_days, first):
    store = filled(5)

    async def propose(entry):
        return log.append(store, commands.decode(commands.encode(entry)))

    replica = Mock(state=store, propose=propose, require=lambda: Mock(level=level))
    replica.latest_ms = lambda: 730 * log.DAY_MS
    replica.earliest_ms = lambda: certain_days * log.DAY_MS
    audited = AuditLog(replica).handlers(AsyncMock())["root.admin"]
    trio.run(audited, CONTEXT, admin.pack(admin.Collect()), b"")
    assert (log.read_head(store).first, verify(store).count) == (first, 8 - first)


def test_entries_of_a_time_when_the_clocks_were_behind_do_not_expire_early():
    store, right_ms = MemoryStore(), 900 * log.DAY_MS

    async def propose(entry):
        return log.append(store, entry)

    replica = Mock(state=store, propose=propose, require=lambda: Mock(level=levels.newest()))
    replica.latest_ms = lambda: right_ms
    audited = AuditLog(replica).handlers(AsyncMock())["root.admin"]
    for shown_ms in (right_ms - 800 * log.DAY_MS, right_ms):
        replica.now_ms = replica.earliest_ms = Mock(return_value=shown_ms)
        trio.run(audited, CONTEXT, admin.pack(admin.Collect()), b"")
    assert (log.read_head(store).first, verify(store).count) == (1, 4)


def test_a_flood_of_refusals_is_summarised_and_hides_no_other_source():
    leader = Mock(call=AsyncMock())

    async def main():
        reporter = reporting.AuditReporter(leader, Mock(map=Mock(level=levels.newest())))
        for address in ["flood"] * 110 + ["other"]:
            reporter.report_limited(replace(ACTION, actor=Actor(address=address)))
        with trio.move_on_after(3 * reporting.WINDOW_S):
            await reporter.run()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    *single, summary = (call.args[1] for call in leader.call.await_args_list)
    assert [action.actor.address for action in single] == ["flood"] * 10 + ["other"]
    assert json.loads(summary.arguments) == {"sources": [["flood", 100]]}
