"""The engine's fsync bursts against real RPC servers, with a socket in the place of /dev/fuse."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import struct
import time

import cfs_engine
import msgspec
import pytest
import trio

from cfs.core.api.journal import JournalId, RecordKept
from cfs.core.api.meta import Commit, Extent, ExtentKind
from cfs.core.data import digest
from cfs.core.errors import Unavailable
from cfs.fs.client import recovery_log
from cfs.fs.client.bursts import Grant
from cfs.fs.client.recovery_log import Event
from cfs.fs.gateway.fuse.kernel.message import HEADER, WRITE_OUT, success_reply
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.net import hello
from cfs.net.boot_clock import boot_time_s
from cfs.net.certificates import Authority, make_request, member_uri, new_key
from cfs.net.identity import Identity
from cfs.net.rpc import Server
from cfs.net.tls import TlsTransport
from tests.unit.chunks import KEYS, Engine, Python

CLUSTER, INO, FH = b"c" * 16, 1 << 40, 7
JOURNAL = JournalId(session=1 << 50, opened=2, ino=INO, data_version=3)
ACKS = (RecordKept(term=5, voters=(1, 2, 3)), RecordKept(term=5))
GRANT = Grant(
    journal=msgspec.msgpack.encode(JOURNAL),
    number=2,
    at=9,
    ino=INO,
    key_version=1,
    fh=FH,
    may_append=False,
    may_cache=True,
    size=100,
    records_max=10,
    bytes_max=1000,
    record_bytes_max=100,
    now_ns=1 << 60,
    lease_until_s=math.inf,
    duration_s=600,
    idle_s=0,
    timeout_s=120,
)


def request(opcode, body):
    return HEADER.pack(HEADER.size + len(body), opcode, 1, INO, 0, 0, 0, 0, 0) + body


def write(offset, data, fh=FH, flags=0, how=0):
    head = struct.pack("=QQII8xI4x", fh, offset, len(data), flags, how)
    return request(Opcode.WRITE, head + data)


def written(count):
    return success_reply(1, WRITE_OUT.pack(count, 0))


FSYNC, SYNCED = request(Opcode.FSYNC, struct.pack("=Q8x", FH)), success_reply(1, b"")


class Burst:
    """Runs one burst against a leader and a follower, of which the follower may misbehave."""

    def __init__(self, requests, follower=lambda: ACKS[1], mark=None, **grant):
        self.mark = mark
        self.authority = Authority.create(CLUSTER, now_s=int(time.time()))
        self.records, self.replies = ([], []), []
        self.answers = (lambda: ACKS[0], follower)
        kernel, device = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        with kernel, device:
            for message in requests[1:]:
                kernel.send(message)
            trio.run(self.run, device, requests[0], msgspec.structs.replace(GRANT, **grant))
            with contextlib.suppress(BlockingIOError):
                while reply := kernel.recv(100):
                    self.replies.append(reply)

    def identity(self, role):
        key, now_s = new_key(), int(time.time())
        certificate = self.authority.issue(make_request(key), role=role, name=role, now_s=now_s)
        return Identity(key, certificate, self.authority.bundle)

    async def link(self, nursery, replica):
        def store(_context, record, _payload):
            self.records[replica].append(record)
            return self.answers[replica]()

        server = Server(
            listener=await TlsTransport(self.identity("meta")).listen("127.0.0.1", 0),
            handlers={"meta.journal": store},
            epoch=lambda: 1,
            on_epoch=lambda _: None,
            refused=lambda _: False,
        )
        await nursery.start(server.run)
        return await trio.to_thread.run_sync(
            cfs_engine.JournalLink,
            cfs_engine.Trust(self.identity("client"), ()),
            "127.0.0.1",
            server.port,
            member_uri(CLUSTER, "meta", "meta"),
            msgspec.msgpack.encode(hello.OURS),
        )

    async def run(self, device, first, grant):
        async with trio.open_nursery() as nursery:
            quorum = [
                (await self.link(nursery, n), msgspec.msgpack.encode(ACKS[n])) for n in (0, 1)
            ]
            self.outcome = await trio.to_thread.run_sync(
                cfs_engine.serve_burst, device.fileno(), first, grant, Engine.key, quorum, self.mark
            )
            nursery.cancel_scope.cancel()


def commit_of(run):
    data, name = run["data"], digest.chunk_id(KEYS, run["data"])
    blob = Python.encrypt(name, data, framed=False)
    extent = Extent(
        offset=run["offset"],
        length=len(data),
        kind=ExtentKind.INLINE,
        chunk_id=name,
        raw=len(data),
        key_version=1,
        stored=len(blob),
        inline=blob,
    )
    return Commit(ino=INO, extents=(extent,), mtime_ns=run["time_ns"], ctime_ns=run["time_ns"])


def test_records_equal_those_of_python():
    burst = Burst(
        [write(5, b"ab"), write(7, b"c"), FSYNC, FSYNC, write(0, b"d"), FSYNC, write(9, b"e")]
    )
    outcome, records = burst.outcome, burst.records[0]
    assert burst.replies == [written(2), written(1), SYNCED, SYNCED, written(1), SYNCED, written(1)]
    runs = [(run["offset"], run["data"]) for run in (*outcome.durable, outcome.pending)]
    assert runs == [(5, b"abc"), (0, b"d"), (9, b"e")]
    assert [(r.journal, r.number, r.at) for r in records] == [(JOURNAL, 2, 9), (JOURNAL, 3, 9)]
    assert [r.commit for r in records] == [commit_of(run) for run in outcome.durable]
    assert burst.records[1] == records
    assert (outcome.in_doubt, outcome.unanswered, outcome.error) == (False, b"", None)


def test_synchronous_appends_ignore_the_offset_and_need_no_fsync():
    how = os.O_APPEND | os.O_SYNC
    burst = Burst([write(0, b"ab", how=how), write(0, b"c", how=how)], may_append=True)
    assert [record.commit.extents[0].offset for record in burst.records[1]] == [100, 102]
    assert burst.replies == [written(2), written(1)]


def test_each_write_follows_its_own_flags():
    writes = [write(0, b"a", how=os.O_APPEND | os.O_DSYNC), write(3, b"b", how=os.O_DSYNC)]
    outcome = Burst([*writes, write(7, b"c")], may_append=True).outcome
    assert [run["offset"] for run in outcome.durable] == [100, 3]
    assert outcome.pending["offset"] == 7


@pytest.mark.parametrize("how", [os.O_APPEND, os.O_DIRECT])
def test_writes_that_bypass_the_page_cache_are_served_whatever_was_read(how):
    burst = Burst([write(0, b"a", how=how), FSYNC], may_append=True, may_cache=False)
    assert burst.replies == [written(1), SYNCED]


def test_the_first_record_begins_with_the_dirty_data():
    burst = Burst([FSYNC, write(0, b"c"), FSYNC], dirty=(5, b"ab", 77))
    first, second = burst.outcome.durable
    assert (first, second["data"]) == ({"offset": 5, "data": b"ab", "time_ns": 77}, b"c")
    assert [record.commit for record in burst.records[1]] == [commit_of(first), commit_of(second)]
    assert burst.replies == [SYNCED, written(1), SYNCED]


def test_a_panic_returns_the_request_and_the_data():
    burst = Burst([write(0, b"a"), FSYNC], timeout_s=-1)  # not a valid Duration
    assert (burst.replies, burst.outcome.error) == ([written(1)], "the engine panicked")
    assert (burst.outcome.unanswered, burst.outcome.pending["data"]) == (FSYNC, b"a")


def refuse():
    raise Unavailable("behind")


@pytest.mark.parametrize("synced", [False, True])
@pytest.mark.parametrize(
    ("follower", "timeout_s"),
    [(refuse, 120), (lambda: RecordKept(term=6), 120), (trio.sleep_forever, 0.05)],
)
def test_nothing_is_reported_durable_without_the_whole_quorum(follower, timeout_s, synced):
    first = write(0, b"a", how=os.O_DSYNC if synced else 0)
    burst = Burst([first, FSYNC], follower, timeout_s=timeout_s)
    outcome = burst.outcome
    assert burst.replies == ([] if synced else [written(1)])
    assert outcome.unanswered == (first if synced else FSYNC)
    assert (outcome.durable, outcome.pending["data"]) == ([], b"a")
    assert (outcome.in_doubt, outcome.accepted) == (True, synced)
    assert outcome.error


@pytest.mark.parametrize(
    ("requests", "grant"),
    [
        ([write(0, b"a")], {"lease_until_s": boot_time_s()}),
        ([write(0, b"a")], {"duration_s": 0}),
        ([write(0, b"a", fh=FH + 1)], {}),
        ([write(0, b"a", flags=1)], {}),
        ([write(0, b"a", how=os.O_APPEND)], {}),
        ([write(0, b"a", how=os.O_DSYNC)], {"may_cache": False}),
        ([write(0, b"a", how=os.O_DIRECT), write(1, b"b")], {"may_cache": False}),
        ([write(0, b"ab")[:-1]], {}),
        ([write((1 << 64) - 1, b"ab")], {}),
        ([write(1099, b"a"), write(1100, b"b")], {}),
        ([write(0, b"a"), write(2, b"b")], {}),
        ([write(0, bytes(100)), write(100, b"b")], {}),
        ([write(0, b"a"), FSYNC, write(0, b"b")], {"records_max": 1}),
        ([write(0, b"a"), FSYNC, write(0, b"b")], {"bytes_max": 1}),
        ([write(0, b"a"), request(Opcode.STATFS, b"")], {}),
    ],
)
def test_the_first_request_outside_the_grant_is_returned(requests, grant):
    burst = Burst([*requests, FSYNC], **grant)
    assert len(burst.replies) == len(requests) - 1
    assert burst.outcome.unanswered == requests[-1]
    assert (burst.outcome.accepted, burst.outcome.error) == (False, None)


@pytest.mark.parametrize(
    ("requests", "acknowledgement", "event"),
    [
        ([write(100, b"a"), FSYNC], ACKS[1], Event.CLEAN),
        ([write(100, b"a", how=os.O_DSYNC)], ACKS[1], Event.CLEAN),
        ([write(100, b"a"), FSYNC, write(101, b"b")], ACKS[1], Event.DIRTY),
        ([write(100, b"a"), FSYNC], RecordKept(term=6), Event.DIRTY),
    ],
)
def test_the_recovery_log_shows_unsynced_data_without_python(requests, acknowledgement, event):
    descriptor, log = recovery_log.create(), recovery_log.RecoveryLog()
    try:
        log.start(descriptor, b"")
        Burst(requests, lambda: acknowledgement, log.lend(INO))
        _checkpoint, record = recovery_log.read(descriptor)
    finally:
        os.close(descriptor)
    assert (record.event, record.subject) == (event, INO)
