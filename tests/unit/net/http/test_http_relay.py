"""Requests that another process answers."""

import socket
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from cfs.fs.gateway.s3.relaying import RELAY_S, relaying
from cfs.net.http import relay
from cfs.net.http.message import BadRequest, BytesBody, Request, Response
from cfs.net.tasks import open_tasks, run_all


def request(method="PUT", body=b"", query="", **headers):
    return Request(
        id="7",
        method=method,
        path="/b/k%20",
        query=query,
        headers={name.replace("_", "-"): value for name, value in headers.items()},
        body=BytesBody(body),
        peer="192.0.2.1",
        secure=True,
    )


@asynccontextmanager
async def relayed(answer):
    ours, theirs = socket.socketpair()
    async with open_tasks() as tasks:
        main = relay.Relay(theirs)
        tasks.start_soon(main.run)
        tasks.start_soon(relay.serve_relayed, ours, answer)
        yield main
        tasks.cancel_scope.cancel()


def test_overlapping_requests_arrive_unchanged_and_get_their_own_responses():
    count, arrived = 20, []

    async def main():
        all_arrived = trio.Event()

        async def answer(got):
            arrived.append((got.id, got.method, got.path, got.query, got.peer, got.secure))
            if len(arrived) == count:
                all_arrived.set()
            await all_arrived.wait()
            return Response(status=201, headers=got.headers, body=await got.body.read(1 << 20) * 9)

        async def ask(number):
            body = bytes([number]) * (relay.BODY_BYTES_MAX - number)
            response = await other.answer(request(body=body, query="a=b", name=f"\xff{number}"))
            assert (response.status, response.headers) == (201, {"name": f"\xff{number}"})
            assert response.body == body * 9

        async with relayed(answer) as other:
            await run_all(ask, range(count))

    trio.run(main)
    assert arrived == [("7", "PUT", "/b/k%20", "a=b", "192.0.2.1", True)] * count


@pytest.mark.parametrize(("error", "status"), [(BadRequest(400, "bad"), 400), (KeyError(), 500)])
def test_a_failure_ends_only_its_own_request(error, status):
    async def answer(got):
        if got.method == "PUT":
            raise error
        return Response(status=204)

    async def main():
        async with relayed(answer) as other:
            with pytest.raises(BadRequest) as raised:
                await other.answer(request())
            assert raised.value.status == status
            assert (await other.answer(request("DELETE"))).status == 204

    trio.run(main)


def test_the_requests_of_a_process_end_with_it():
    async def main():
        ours, theirs = socket.socketpair()
        other, begun = relay.Relay(theirs), trio.Event()

        async def answer(_got):
            begun.set()
            await trio.sleep_forever()

        async with open_tasks() as serving:
            serving.start_soon(relay.serve_relayed, ours, answer)
            async with open_tasks() as process:
                process.start_soon(other.run)
                process.start_soon(other.answer, request())
                await begun.wait()
                process.cancel_scope.cancel()
        assert ours.fileno() == -1

    trio.run(main)


def test_a_process_that_dies_with_an_unread_response_ends_only_its_link():
    ours, theirs = socket.socketpair()
    ours.send(b"unread")
    theirs.close()  # which resets the connection
    trio.run(relay.serve_relayed, ours, None)
    assert ours.fileno() == -1


@pytest.mark.parametrize(
    ("sent", "is_relayed"),
    [
        ({"body": bytes(relay.BODY_BYTES_MAX)}, True),
        ({"method": "DELETE"}, True),
        ({"method": "POST", "query": "delete"}, True),
        ({"body": bytes(relay.BODY_BYTES_MAX + 1)}, False),
        ({"method": "GET"}, False),
        ({"method": "POST", "query": "uploadId=1"}, False),
        ({"x_amz_copy_source": "/b/large"}, False),
        ({"query": "X-Amz-Copy%2DSource=/b/large"}, False),
    ],
)
def test_a_gateway_relays_small_changes_while_it_competes_for_a_directory(sent, is_relayed):
    def answering(status):
        async def answer(_got):
            return Response(status=status)

        return answer

    async def main():
        contended = SimpleNamespace(lost_at=trio.current_time())
        files = SimpleNamespace(client=SimpleNamespace(cache=SimpleNamespace(contended=contended)))
        async with relayed(answering(201)) as other:
            answer = relaying(answering(200), other, files)
            assert (await answer(request(**sent))).status == 200 + is_relayed
            contended.lost_at -= RELAY_S
            assert (await answer(request(**sent))).status == 200

    trio.run(main)
