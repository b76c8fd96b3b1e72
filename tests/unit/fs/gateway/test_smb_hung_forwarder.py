"""Samba ends all connections that a hung gateway has forwarded, and no others."""

import contextlib
import socket
from unittest import mock

import msgspec
import pytest
import trio

from cfs.core import levels
from cfs.core.api import smb
from cfs.core.errors import Unavailable
from cfs.core.kv import MemoryStore
from cfs.fs.gateway.smb import forwarder, service
from cfs.fs.root.access import smb as root

HOST = "127.0.0.1"
POLL_S = 0.05


def recode(message):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message))


class Site:
    """A root leader, the gateway `holder` with a socket for its Samba, and the gateway `other`."""

    def __init__(self, tasks, samba):
        self.tasks, self.samba, self.port = tasks, samba, samba.socket.getsockname()[1]
        self.silent, self.down, self.ended, self.term = set(), set(), set(), 0
        self.polls = {"holder": 0, "other": 0}
        self.elect()

    def elect(self):
        """Replace the root leader by one that has only the replicated state."""
        self.term += 1
        replica = mock.Mock(state=MemoryStore(), confirm_leadership=mock.AsyncMock())
        replica.require.return_value = mock.Mock(term=self.term, level=levels.newest(), applied=1)
        gateways = mock.Mock(is_down=self.down.__contains__)
        self.leader = root.SmbCommands(replica, mock.Mock(), frozenset, gateways)
        self.leader._stored = mock.Mock(get=smb.Table)
        server = smb.Server(gateway="holder", host=HOST, port=self.port, epoch=1)
        self.leader._server = mock.Mock(get=lambda: server)

    def start(self, name, port):
        async def poll(request):
            await trio.lowlevel.checkpoint()
            if name in self.silent:
                raise Unavailable("no answer")
            context = mock.Mock()
            context.peer.name = name
            reply = await self.leader._poll(context, recode(request), b"")
            self.polls[name] += 1
            return recode(reply)

        gateway = service.SmbService(
            files=mock.Mock(),
            volumes=mock.Mock(),
            configuration=mock.MagicMock(host=HOST, port=port),
            cluster=lambda: mock.Mock(cluster_id=bytes(16)),
            poll=poll,
            disconnect=mock.Mock(),
        )
        gateway._follow_paths, gateway._mount = mock.AsyncMock(), mock.Mock()
        gateway._serve_mount = mock.AsyncMock(
            side_effect=lambda _, task_status: task_status.started()
        )
        gateway._samba = mock.AsyncMock(can_apply=mock.Mock())
        gateway._samba.winbind.usable = mock.Mock()
        gateway._samba.disconnect.side_effect = self.ended.update
        self.tasks.start_soon(gateway.run, trio.Event())
        return gateway

    async def connect(self, port):
        """Return a client's stream, on which it has sent a request."""
        while True:
            with contextlib.suppress(OSError):
                client = await trio.open_tcp_stream(HOST, port)
                break
            await trio.sleep(POLL_S)
        self.stack.enter_context(client.socket)
        await client.send_all(b"open")
        return client

    async def accept(self):
        """Return the peer from which Samba gets the next request."""
        while True:
            stream = await self.samba.accept()
            self.stack.enter_context(stream.socket)
            if await stream.receive_some():  # otherwise it is a probe
                return stream.socket.getpeername()

    async def wait_for_polls(self, name="holder"):
        wanted = self.polls[name] + 5
        while self.polls[name] < wanted:  # noqa: ASYNC110 - the test has a deadline
            await trio.sleep(POLL_S)


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(service, "POLL_S", POLL_S)
    monkeypatch.setattr(service, "SUPERVISE_S", POLL_S / 2)
    monkeypatch.setattr(forwarder, "RETRY_S", POLL_S)
    monkeypatch.setattr(root, "RESPONSIVE_S", 10 * POLL_S)
    monkeypatch.setattr(root, "TAKEOVER_S", 2 * POLL_S)

    async def main(scenario, other_poll_s):
        with socket.create_server((HOST, 0)) as unused:
            port = unused.getsockname()[1]
        (samba,) = await trio.open_tcp_listeners(0, host=HOST)
        with samba.socket, contextlib.ExitStack() as stack, trio.fail_after(30):
            async with trio.open_nursery() as tasks:
                site = Site(tasks, samba)
                site.stack, site.holder = stack, site.start("holder", site.port)
                await site.wait_for_polls()
                monkeypatch.setattr(service, "POLL_S", other_poll_s)
                site.start("other", port)
                await scenario(site, port)
                tasks.cancel_scope.cancel()

    return lambda scenario, other_poll_s=POLL_S: trio.run(main, scenario, other_poll_s)


@pytest.mark.parametrize("elections", [0, 1, 2])
@pytest.mark.parametrize("hangs", [True, False])
def test_a_connection_ends_only_if_its_gateway_is_down(run, hangs, elections):
    async def scenario(site, port):
        await site.connect(site.port)
        await site.accept()
        await site.connect(port)
        forwarded = await site.accept()
        await site.wait_for_polls("other")
        site.silent.add("other")
        for _ in range(elections):
            await site.wait_for_polls()
            site.elect()
        await site.wait_for_polls()
        assert not site.ended
        if hangs:
            site.down.add("other")
        await site.wait_for_polls()
        assert site.ended == ({forwarded} if hangs else set())

    run(scenario)


def test_a_connection_of_the_last_moment_is_reported_at_once_and_ends(run):
    async def scenario(site, port):
        await site.connect(port)
        forwarded = await site.accept()
        site.silent.add("other")
        site.down.add("other")
        await site.wait_for_polls()
        assert site.ended == {forwarded}

    run(scenario, other_poll_s=3600.1)


def test_a_new_connection_waits_for_an_election(run):
    async def scenario(site, port):
        await site.connect(port)
        await site.accept()
        site.silent |= {"holder", "other"}
        await site.connect(port)
        accepted = []

        async def accept():
            accepted.append(await site.accept())

        async with trio.open_nursery() as tasks:
            tasks.start_soon(accept)
            await trio.sleep(10 * POLL_S)
            assert not accepted
            site.elect()
            site.silent.clear()
        await site.wait_for_polls()
        assert not site.ended

    run(scenario)


def test_a_connection_that_cannot_be_reported_is_closed(run, monkeypatch):
    async def scenario(site, port):
        await site.connect(port)
        await site.accept()
        monkeypatch.setattr(forwarder, "REPORT_S", POLL_S)
        site.silent.add("other")
        client = await site.connect(port)
        with contextlib.suppress(trio.BrokenResourceError):
            assert not await client.receive_some()

    run(scenario)


def test_the_absence_of_the_leader_ends_no_connection(run, monkeypatch):
    async def scenario(site, port):
        await site.connect(port)
        forwarded = await site.accept()
        monkeypatch.setattr(root, "TAKEOVER_S", 20 * POLL_S)
        site.silent |= {"holder", "other"}
        await trio.sleep(30 * POLL_S)
        site.down.add("other")
        site.silent.remove("holder")
        await site.wait_for_polls()
        assert not site.ended
        for _ in range(5):  # only now does its silence count
            await site.wait_for_polls()
        assert site.ended == {forwarded}

    run(scenario)


@pytest.mark.parametrize("has_election", [False, True])
def test_a_connection_that_has_ended_is_forgotten(run, has_election):
    async def scenario(site, port):
        await site.connect(port)
        forwarded = await site.accept()
        site.silent.add("other")
        site.down.add("other")
        site.holder._peers = lambda _: set()
        await site.wait_for_polls()
        if has_election:
            site.elect()
        site.holder._peers = lambda _: {forwarded}  # a direct client has got the same port
        await site.wait_for_polls()
        assert not site.ended

    run(scenario)
