"""The engine's journal store and its twin, each with a real log, RPC server and client link."""

import os
import subprocess
import time
from collections import Counter
from contextlib import closing, contextmanager
from types import SimpleNamespace
from unittest import mock

import cfs_engine
import msgspec
import outcome
import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.journal import RecordKept
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.errors import Unavailable
from cfs.core.ids import first_key_version
from cfs.fs.client import journal_links
from cfs.fs.disk.real import RealDirectory
from cfs.fs.meta.journal import link_server
from cfs.fs.meta.log import granted, wal
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.log.tail import Grant
from cfs.net.certificates import Authority, make_request, new_key
from cfs.net.identity import Identity
from cfs.net.rpc import Server
from cfs.net.system import TrioThreads
from cfs.net.tls import TlsTransport
from cfs.net.usage import Usage
from tests.sim.journal_store import SimLinks
from tests.sim.stage import until
from tests.unit.fs.meta.test_wal import FIRST, SYNCED, journaled

CLUSTER, GROUP, NODE = b"c" * 16, 1, 1
STORE, PYTHON = RecordKept(term=5, voters=(1, 2, 3)), RecordKept(term=99)
"""The replies, which show who has answered."""
encode = msgspec.msgpack.encode
native_only = pytest.mark.parametrize("run", ["engine"], indirect=True)


def with_data(size, **fields):
    extent = Extent(offset=0, length=size, kind=ExtentKind.INLINE, inline=bytes(size), **fields)
    return replace(SYNCED, commit=replace(SYNCED.commit, extents=(extent,)))


class Node:
    """A metadata node whose Python side only answers."""

    def __init__(self, directory, nursery):
        self.directory, self.nursery = directory, nursery
        self.authority = Authority.create(CLUSTER, now_s=int(time.time()))
        self.log = wal.Wal(directory)
        self.log.write([journaled(1)])
        self.writer = LogWriter(self.log, lambda *_: None)
        self.handler, self.usage = mock.Mock(return_value=PYTHON), Usage()

    def identity(self, role, name):
        request = make_request(key := new_key())
        certificate = self.authority.issue(request, role=role, name=name, now_s=int(time.time()))
        return Identity(key, certificate, self.authority.bundle)

    async def start(self, kind):
        self.transport = TlsTransport(self.identity("meta", "meta"))
        self.trust = cfs_engine.Trust(self.transport.identity, ())
        self.server = Server(
            listener=await self.transport.listen("127.0.0.1", 0),
            handlers=self.usage.wrap({"meta.journal": self.handler}),
            epoch=lambda: 1,
            on_epoch=lambda _: None,
            refused=lambda _: False,
        )
        self.served = (
            link_server.NativeLinkServer(self.transport, self.trust, self.usage)
            if kind == "engine"
            else SimLinks(TrioThreads(), SimpleNamespace(counts=Counter()))
        )
        self.nursery.start_soon(self.served.run, self.server, self.writer)
        await self.nursery.start(self.server.run)
        self.links = await self.connect()
        await until(lambda: self.server.peers)
        (self.peer,), self.store = self.server.peers, self.writer.store

    async def connect(self, name="mount", role="client", level: int = levels.newest()):
        port = self.server.port
        node = SimpleNamespace(role="meta", member_name="meta", host="127.0.0.1", port=port)
        cluster = SimpleNamespace(cluster_id=CLUSTER, level=level, node=lambda _: node)
        client = SimpleNamespace(
            router=SimpleNamespace(level=lambda: level, cluster_map=lambda: cluster),
            pacer=SimpleNamespace(is_limited=False),
            nursery=self.nursery,
        )
        links = journal_links.JournalLinks(client, cfs_engine.Trust(self.identity(role, name), ()))
        await until(lambda: links.idle([NODE]))
        return links

    def grant(self, **limits):
        member, terms = self.served.linked(self.peer), encode(granted.Terms(0, SYNCED.at))
        grant = Grant(GROUP, member, granted.prefix_of(SYNCED), terms, encode(STORE), 2, 99, 10**6)
        self.store.grant(grant._replace(**limits))
        self.log.lend(self.store)

    def revoke(self):
        bodies = map(granted.decode, self.store.revoke(GROUP, granted.prefix_of(SYNCED)))
        return {body.serial: body.record() for body in bodies}

    async def send(self, record=SYNCED, links=None):
        replies = []
        assert (links or self.links).send(NODE, record, replies.append)
        await until(lambda: replies)
        return replies[0].unwrap()[0]

    def reopened(self):
        with closing(wal.Wal(self.directory)) as log:
            assert log.torn is None
            return log.replayed[GROUP].journals

    @contextmanager
    def writing_to(self, path):
        """Lend another file in the place of the log's segment."""
        with closing(type(self.log._file)(os.open(path, os.O_WRONLY))) as file:
            with mock.patch.object(self.log, "_file", file):
                self.grant()
            yield


@pytest.fixture(params=["engine", "twin"])
def run(request, tmp_path, monkeypatch):
    async def main(test):
        with trio.fail_after(120), closing(RealDirectory(tmp_path / "wal")) as directory:
            async with trio.open_nursery() as nursery:
                node = Node(directory, nursery)
                await node.start(request.param)
                with closing(node.log):
                    await test(node)
                nursery.cancel_scope.cancel()

    monkeypatch.setattr(journal_links, "IDLE_S", 600)
    monkeypatch.setattr(link_server, "REPORT_S", 0.01)
    return lambda test: trio.run(main, test)


def test_golden_bytes_of_a_granted_record(run):
    async def test(node):
        node.grant()
        assert await node.send() == STORE
        stored = (node.directory.path / FIRST).read_bytes()[node.log.bytes_used() :]
        assert stored.rstrip(b"\0").hex() == (
            "524c43571c0000000200000001000c005c5112fb9302920007c415"
            "949402030405060796a6636f6d6d69740490c0c0c0"
            "524c4357010000000200000000000b01c8786757c3"
        )

    run(test)


def test_both_sides_append_to_one_log(run):
    async def test(node):
        records = {2 + n: replace(with_data(10**n), number=n) for n in range(5)}
        node.grant()
        for serial, record in records.items():
            assert await node.send(record) == STORE
            if serial % 2:
                node.log.write([journaled(1)])
                assert await node.send() == PYTHON
                node.log.lend(node.store)
        assert node.revoke() == records
        assert await node.send() == PYTHON
        assert node.reopened() == {1: SYNCED} | records
        assert node.log.renew([])
        assert node.reopened() == {1: SYNCED} | records
        await until(lambda: node.served.stored_count == len(records))

    run(test)


@pytest.mark.parametrize(
    ("limits", "count"),
    [({"records_max": 2}, 2), ({"bytes_max": 100_000}, 3), ({}, len(wal.PADDING) // 30_000)],
)
def test_a_grant_and_the_tail_have_limits(run, limits, count):
    async def test(node):
        node.grant(**limits)
        replies = [await node.send(with_data(30_000)) for _ in range(count + 1)]
        assert replies == [*[STORE] * count, PYTHON]
        assert len(node.revoke()) == count

    run(test)


def test_other_journals_and_members_go_to_python_and_so_does_all_after_a_recall(run):
    async def test(node):
        node.grant()
        other = replace(SYNCED, journal=replace(SYNCED.journal, data_version=6))
        assert await node.send(other) == PYTHON
        assert await node.send(links=await node.connect("other")) == PYTHON
        assert node.handler.call_args.args[0].peer.name == "other"
        await node.writer.keep_tail()
        assert await node.send() == PYTHON
        assert node.revoke() == {}

    run(test)


@pytest.mark.parametrize(
    "record",
    [
        replace(SYNCED, at=SYNCED.at + 1),
        replace(SYNCED, number=-1),
        with_data(1, key_version=first_key_version(3)),
    ],
    ids=["ahead", "number", "volume"],
)
def test_a_record_that_python_would_refuse_is_never_read(run, record):
    async def test(node):
        node.grant()
        assert await node.send(record) == STORE
        assert (node.revoke(), node.reopened()) == ({2: None}, {1: SYNCED})

    run(test)


@native_only
def test_an_undecodable_record_does_not_keep_the_log_from_opening(run):
    test_a_record_that_python_would_refuse_is_never_read(run, replace(SYNCED, commit="junk"))


def test_the_log_goes_on_after_a_full_disk(run):
    async def test(node):
        with node.writing_to("/dev/full"):
            assert await node.send() == PYTHON
        node.log.write([journaled(9)])
        assert list(node.reopened()) == [1, 9]

    run(test)


def test_the_log_stops_after_a_failed_sync(run):
    async def test(node):
        with node.writing_to("/dev/null"):  # which can be written, and not synced
            assert [await node.send(), await node.send()] == [PYTHON, PYTHON]
        assert len(node.revoke()) == 1
        with pytest.raises(wal.LogFailed):
            node.log.write([journaled(9)])

    run(test)


@native_only
def test_a_panic_between_write_and_sync_counts_as_a_failed_sync(run):
    async def test(node):
        node.grant()
        cfs_engine.set_failpoint("journal", True)
        assert await node.send() == PYTHON
        with pytest.raises(wal.LogFailed):
            node.log.write([journaled(9)])
        assert list(node.reopened()) == [1]

    run(test)


@pytest.fixture
def ext4(tmp_path):
    if os.geteuid():
        pytest.skip("needs root")
    image, top = tmp_path / "image", tmp_path / "wal"
    top.mkdir()
    subprocess.run(["mkfs.ext4", "-q", image, "8M"], check=True)
    subprocess.run(["mount", "-o", "loop", image, top], check=True)
    yield top
    subprocess.run(["umount", "--lazy", top], check=True)


@pytest.mark.acceptance
@native_only
def test_a_hung_disk_blocks_no_call_of_the_event_loop(run, ext4):
    async def test(node):
        links, replies = (node.links, await node.connect()), []
        node.grant()
        await trio.run_process(["fsfreeze", "--freeze", ext4])
        try:
            assert all(link.send(NODE, SYNCED, replies.append) for link in links)
            await until(lambda: replies)  # the record that found the other one being written
            assert (node.revoke(), node.store.recall()) == ({2: SYNCED}, False)
            prepared = node.log.prepare([journaled(9)])
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", ext4], check=True)  # noqa: ASYNC221
        node.log.commit(prepared)
        await until(lambda: len(replies) == len(links))
        assert [reply.unwrap()[0] for reply in replies] == [PYTHON, STORE]
        assert list(node.reopened()) == [1, 2, 9]

    run(test)


# --- links


@native_only
def test_a_revoked_member_cannot_use_its_grant(run):
    async def test(node):
        node.grant()
        node.trust.replace(node.transport.identity, [node.peer.serial])
        with pytest.raises(Unavailable):
            await node.send()
        assert (node.revoke(), node.handler.called) == ({}, False)
        await until(lambda: node.served.linked(node.peer) is None)

    run(test)


def test_the_rpc_server_checks_the_role_and_its_refusals_keep_a_link_open(run):
    async def test(node):
        with pytest.raises(Unavailable):
            await node.send(links=await node.connect(role="reader"))
        assert not node.handler.called
        node.handler.side_effect = [Unavailable("behind"), PYTHON]
        with pytest.raises(Unavailable):
            await node.send()
        assert await node.send() == PYTHON

    run(test)


@native_only
def test_further_links_and_those_of_a_mirrored_node_or_an_old_level_bypass_the_engine(run):
    async def test(node):
        node.grant()
        assert await node.send(links=await node.connect()) == STORE
        with mock.patch.object(link_server, "LINKS_MAX", 2):
            assert await node.send(links=await node.connect()) == PYTHON
        old = await node.connect("old", level=levels.NATIVE_JOURNALS - 1)
        assert not old.send(NODE, SYNCED, print)
        await until(lambda: any(peer.name == "old" for peer in node.server.peers))
        assert not any(node.served.linked(p) for p in node.server.peers if p.name == "old")
        node.writer.lends_tail = False
        assert await node.send(links=await node.connect()) == PYTHON

    run(test)


@native_only
def test_a_link_takes_one_small_record_at_a_time_and_closes_without_a_reply(run, monkeypatch):
    async def test(node):
        replies = []
        node.handler.side_effect = lambda *_: trio.Event().wait()
        assert not node.links.send(NODE, with_data(journal_links.SEND_BYTES_MAX), replies.append)
        assert [node.links.send(NODE, SYNCED, replies.append) for _ in range(2)] == [True, False]
        assert node.links.idle([NODE]) is None
        monkeypatch.setattr(journal_links, "IDLE_S", 0.01)
        node.links._links[NODE].scope.cancel()
        await until(lambda: not node.server.peers)
        assert [type(reply) for reply in replies] == [outcome.Error]

    run(test)
