"""Properties of the RPC decoders, record marking and the duplicate request cache."""

import math
import socket
from contextlib import suppress

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from cfs.cli.commands.up import free_port
from cfs.core.api.meta import Caller
from cfs.core.errors import Refused, Unavailable
from cfs.net.mandate import MANDATE, Mandate
from cfs.net.oncrpc import client, dispatch, server, xdr
from cfs.net.oncrpc.dispatch import Dispatcher, Procedure, Unanswered
from cfs.net.oncrpc.message import Call, Origin, decode_call, decode_reply, reply_header
from cfs.net.oncrpc.records import RecordStream
from cfs.net.oncrpc.xdr import Decoder, XdrError
from tests.system.nfs_wire import message, pack

ORIGIN = Origin("192.0.2.7", 700, "192.0.2.1", tcp=True)
WORDS = st.integers(0, 2**32 - 1)


@given(st.lists(WORDS | st.binary(max_size=9), min_size=1, max_size=6))
def test_values_decode_as_encoded_and_every_truncation_is_refused(values):
    def read(data):
        decoder = Decoder(data)
        return [decoder.u32() if isinstance(v, int) else decoder.opaque(9) for v in values]

    data = b"".join(xdr.u32(v) if isinstance(v, int) else xdr.opaque(v) for v in values)
    assert data == pack(*values)
    assert read(data) == values
    for length in range(len(data)):
        with pytest.raises(XdrError):
            read(data[:length])


@given(WORDS, st.lists(WORDS, max_size=20))
def test_credentials_with_up_to_16_groups_are_accepted(uid, groups):
    call = decode_call(message((1, 2), 3, b"rest", xid=9, uid=uid, groups=groups), ORIGIN)
    if len(groups) > 16:
        assert call == pack(9, 1, 1, 1, 1)
    else:
        assert (call.caller, call.raw) == (Caller(uid, uid, tuple(groups)), b"rest")


@given(st.integers(0, 18), WORDS | st.integers(0, 8), st.integers(0, 90))
def test_a_damaged_header_raises_only_the_declared_errors(index, value, length):
    def damaged(data):
        return (data[: 4 * index] + pack(value) + data[4 * index + 4 :])[:length]

    with suppress(XdrError):
        call = decode_call(damaged(message((1, 2), 3, b"", xid=9, groups=(5,))), ORIGIN)
        assert isinstance(call, Call) or call[4:12] == pack(1, 1)
    with suppress(XdrError, Refused):
        decode_reply(damaged(reply_header(9)), 9)
        assert length >= 24


@settings(max_examples=40)
@given(st.lists(st.binary(max_size=40), min_size=1, max_size=5), st.integers(1, 50))
def test_fragments_are_joined_up_to_the_limit_however_they_arrive(fragments, step):
    marks = [len(fragment) for fragment in fragments]
    marks[-1] |= 1 << 31
    data = b"".join(pack(mark) + part for mark, part in zip(marks, fragments, strict=True))

    async def send(sock):
        both = data + data[:-1]
        for at in range(0, len(both), step):
            await sock.send(both[at : at + step])
        sock.shutdown(socket.SHUT_WR)

    async def main():
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        with ours, theirs:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send, trio.socket.from_stdlib_socket(theirs))
                stream, fits = RecordStream(ours, 32), sum(map(len, fragments)) <= 32
                if fits:
                    assert await stream.receive() == b"".join(fragments)
                with pytest.raises(EOFError if fits else XdrError):
                    await stream.receive()
                nursery.cancel_scope.cancel()

    trio.run(main)


def test_a_retransmission_is_executed_only_if_the_first_call_stayed_unanswered():
    executed, replies = [], []

    async def handle(call):
        executed.append(call.xid)
        await trio.lowlevel.checkpoint()
        if len(executed) == 1:
            raise Unanswered
        return pack(len(executed))

    dispatcher = Dispatcher({1: {2: {3: Procedure(handle, cached=True)}}})

    async def ask(origin, arguments=b""):
        with suppress(Unanswered):
            call = decode_call(message((1, 2), 3, arguments, xid=9), origin)
            replies.append((await dispatcher.answer(call))[0][-1])

    async def main():
        async with trio.open_nursery() as nursery:
            for port in range(700, 704):
                nursery.start_soon(ask, ORIGIN._replace(port=port))
        await ask(ORIGIN._replace(address="192.0.2.8"))
        await ask(ORIGIN._replace(port=40_000))
        await ask(ORIGIN, b"more")

    trio.run(main)
    assert replies == [2, 2, 2, 3, 4, 5]


def test_a_host_without_access_takes_no_call_slot_or_cache_entry_from_clients(monkeypatch):
    monkeypatch.setattr(server, "CALLS_MAX", 1)
    monkeypatch.setattr(dispatch, "CACHED_MAX", 1)
    monkeypatch.setattr(client, "TIMEOUT_S", 60)
    monkeypatch.setattr(server, "STRANGER_IDLE_S", 60)
    monkeypatch.setattr(client.secrets, "randbits", lambda _: 9)  # equal calls are retransmissions
    known, stranger, port = "127.0.0.1", "127.0.0.2", free_port()
    executed, entered, release = [], trio.Event(), trio.Event()

    async def handle(call):
        executed.append(call.origin.address)
        if call.origin.address == stranger:
            entered.set()
            await release.wait()
        return b""

    async def ask(source):
        await client.call(client.Target((known, port), source=source), 1, 2, 3, b"")

    async def main():
        dispatcher = Dispatcher({1: {2: {3: Procedure(handle, cached=True)}}})
        async with trio.open_nursery() as tasks:
            rpc = server.Server(tasks, dispatcher, message_bytes_max=999, is_known=known.__eq__)
            rpc.listen(known, port)
            async with trio.open_nursery() as calls:
                calls.start_soon(ask, stranger)
                await entered.wait()
                await ask(known)
                release.set()
            await ask(known)
            tasks.cancel_scope.cancel()

    trio.run(main)
    assert executed == [stranger, known]


def test_calls_to_a_service_address_run_only_under_its_mandate(monkeypatch):
    monkeypatch.setattr(client, "TIMEOUT_S", 60)
    service, own, port = "127.0.0.1", "127.0.0.2", free_port()
    mandates, mandate = [], Mandate()
    mandate.extend(math.inf)

    async def handle(_call):
        mandates.append(MANDATE.get())
        return b""

    async def ask(address):
        await client.call(client.Target((address, port)), 1, 2, 3, b"")

    async def connect_and_stay_silent(address):
        with trio.socket.socket() as sock:
            await sock.connect((address, port))
            await sock.recv(1)

    async def main():
        dispatcher = Dispatcher({1: {2: {3: Procedure(handle)}}})
        async with trio.open_nursery() as tasks:
            rpc = server.Server(tasks, dispatcher, message_bytes_max=999, is_known=bool)
            rpc.listen(service, port)
            rpc.listen(own, port)
            rpc.resume(service, mandate)
            await ask(service)
            mandate.extend(trio.current_time())
            with pytest.raises(Unavailable):
                await ask(service)
            mandate.revoke()
            with pytest.raises(OSError, match="reset"), trio.fail_after(60):
                await connect_and_stay_silent(service)
            await ask(own)
            tasks.cancel_scope.cancel()

    trio.run(main)
    assert mandates == [mandate, None]
