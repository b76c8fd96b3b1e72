"""When a replica grants the engine a journal's records, and how grants count against its limits."""

from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.journal import RecordKept
from cfs.core.api.meta import ExtentKind
from cfs.core.api.methods import META_JOURNAL
from cfs.core.api.volumes import Scope
from cfs.core.meta import read
from cfs.fs.disk.real import RealDirectory
from cfs.fs.meta.journal import records
from cfs.fs.meta.log import granted
from cfs.fs.meta.mirror.driver import Need
from cfs.fs.meta.mirror.sources import MirroredLog
from cfs.fs.node.meta_mirror import POLL_S, MetaMirror
from tests.sim.journal_store import MemoryStore
from tests.unit.fs.meta.test_journal_replicas import queue_record, run, sent, setting


def link(node):
    node.service._linked, node.group.level = lambda _peer: "uri", levels.NATIVE_JOURNALS
    node.log.writer.store = MemoryStore()
    return node.log.writer.store


def without_data(node):
    sent(commit=replace(node.records[0].commit, extents=()))(node)


@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.parametrize(
    ("change", "has_quota", "granting"),
    [
        (id, False, {False, True}),
        (id, True, {False}),
        (without_data, False, {False}),
        (setting("group.level", levels.NATIVE_JOURNALS - 1), False, set()),
        (setting("peer.scope", Scope(0, tenant=True)), False, set()),
        (setting("service._linked", lambda _peer: None), False, set()),
    ],
    ids=["usual", "quota", "no key", "old level", "tenant", "no link"],
)
def test_only_records_that_need_no_decision_are_granted(leads, change, has_quota, granting):
    async def test(node):
        store, totals = link(node), replace(read.totals(node.group.state), limits=has_quota)
        if leads:
            await node.lead()
        change(node)
        store.grant = mock.Mock(wraps=store.grant)
        with mock.patch.object(read, "totals", return_value=totals):
            await node.call(META_JOURNAL, node.records[0])
        assert store.grant.called == (leads in granting)

    run(test)


def test_a_leader_grants_a_queue_journal():
    async def test(node):
        record, store = queue_record(node), link(node)
        node.group.level, store.grant = levels.newest(), mock.Mock(wraps=store.grant)
        await node.lead()
        await node.call(META_JOURNAL, record)
        assert store.grant.called

    run(test)


def test_a_leader_grants_nothing_for_a_record_that_only_makes_a_hole():
    async def test(node):
        store, commit = link(node), node.records[0].commit
        hole = replace(commit.extents[0], kind=ExtentKind.HOLE)
        store.grant = mock.Mock(wraps=store.grant)
        await node.lead()
        await node.call(
            META_JOURNAL, replace(node.records[0], commit=replace(commit, extents=(hole,)))
        )
        assert not store.grant.called

    run(test)


def test_a_grant_counts_as_a_record_until_it_ends_without_a_valid_one():
    async def test(node):
        store, kept, record = link(node), node.group.journals, node.records[0]
        kept.grant(record, "test", "uri", granted.Terms(0, record.at), RecordKept(term=1))
        assert not kept.is_empty
        invalid = replace(record, number=-1)
        body = records._encode([1, granted.Terms(0, record.at), records._encode(invalid)])
        store.revoke = lambda *_: [body]
        assert (node.kept(), kept.is_empty) == ([], True)

    run(test)


@pytest.mark.parametrize("limit", ["BYTES_MAX", "MEMBER_BYTES_MAX"])
def test_a_grant_reserves_its_space_and_gives_way_to_a_record(monkeypatch, limit):
    async def test(node):
        store, (first, second, third) = link(node), node.records
        other = replace(third, journal=replace(third.journal, data_version=99))
        monkeypatch.setattr(records, limit, records.GRANT_BYTES + len(records._encode(first)))
        await node.call(META_JOURNAL, first)
        assert store.begin("uri", records._encode(second))
        await node.call(META_JOURNAL, other)
        assert not store.grants
        assert node.kept() == [first, second, other]

    run(test)


def test_a_mirror_begins_only_after_the_engines_last_write():
    async def test(node):
        store, tend = link(node), mock.AsyncMock(return_value=False)
        await node.call(META_JOURNAL, node.records[0])
        write = store.begin("uri", records._encode(node.records[1]))
        driver = MetaMirror.__new__(MetaMirror)
        driver._process, driver._turn = mock.MagicMock(**{"threads.run": tend}), trio.Lock()
        driver._need = lambda _host: Need(driver._wanted(), 0, levels.newest())
        driver._wanted = lambda: 2
        host = mock.MagicMock(writer=node.log.writer)
        node.log.nursery.start_soon(driver._run, mock.MagicMock(problems=lambda _: []), host)
        await trio.sleep(2 * POLL_S)
        assert not tend.called
        store.finish(write)
        for driver._wanted, may_write in ((lambda: 2, False), (lambda: 0, True)):
            await trio.sleep(2 * POLL_S)
            await node.call(META_JOURNAL, node.records[2])
            assert (tend.called, store.may_write) == (True, may_write)

    run(test)


def test_a_segment_with_a_copy_cannot_be_lent(tmp_path):
    copies = SimpleNamespace(current=())
    with (
        closing(RealDirectory(tmp_path)) as directory,
        closing(MirroredLog(directory, copies).open("wal-1", create=True)) as segment,
    ):
        assert segment.fileno() > 0
        copies.current = ("copy",)
        with pytest.raises(OSError, match="mirrored"):
            segment.fileno()
