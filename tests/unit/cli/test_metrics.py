"""`/metrics` and `/health` as a program that asks for them meets them."""

import http.client
import json
import socket
from types import SimpleNamespace

import pytest
import structlog
import trio

from cfs.cli.commands.up import free_port
from cfs.cli.up_metrics import CONFIGURATION, RULES, Addresses
from cfs.fs.metrics.table import DIRTY
from cfs.fs.node import metrics
from cfs.fs.node.processes import ProcessError
from cfs.net.counters import Counters
from cfs.net.system import SystemEntropy
from cfs.net.usage import Usage


def process(listen):
    return SimpleNamespace(
        metrics=listen, member=SimpleNamespace(role="client", name="b\u00e4r"), started_ms=1000,
        view=SimpleNamespace(epoch=3), counters=Counters(), usage=Usage(), entropy=SystemEntropy(),
    )  # fmt: skip


def ask(port, *requests):
    """Send requests on one connection; give status, kind and body of each answer."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    answers = []
    for method, path in requests:
        connection.request(method, path)
        answer = connection.getresponse()
        answers.append((answer.status, answer.headers["content-type"], answer.read().decode()))
    connection.close()
    return answers


def serve(story, *, ailment="", **options):
    """Await `story(port)` beside the service."""
    port = free_port()

    async def main():
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                await nursery.start(
                    lambda task_status: metrics.serve(
                        process(f"127.0.0.1:{port}"), lambda page: page.put(DIRTY, 12),
                        lambda: ailment, task_status=task_status, **options,
                    )
                )  # fmt: skip
                result = await trio.to_thread.run_sync(story, port)
                nursery.cancel_scope.cancel()
                return result

    return trio.run(main)


def test_what_is_there_is_answered_and_nothing_else():
    asked = [("GET", "/metrics"), ("HEAD", "/metrics"), ("GET", "/"), ("GET", "/x"),
             ("POST", "/health"), ("GET", "/health/")]  # fmt: skip
    answers = serve(lambda port: ask(port, *asked))
    assert [status for status, _, _ in answers] == [200, 200, 200, 404, 405, 200]
    assert answers[0][1].startswith("text/plain; version=0.0.4")
    assert "\ncfs_client_dirty_bytes 12\n" in answers[0][2]
    assert answers[1][2] == ""
    assert all("/metrics" in answer[2] for answer in answers[2:4])
    assert json.loads(answers[5][2])["status"] == "ok"


def test_a_process_that_cannot_do_its_job_says_why():
    ((status, kind, body),) = serve(lambda port: ask(port, ("GET", "/health")), ailment="no disk")
    assert (status, kind) == (503, "application/json")
    told = json.loads(body)
    assert (told["status"], told["reason"], told["node"]) == ("failing", "no disk", "b\u00e4r")


def taken():
    sock = socket.socket()
    sock.bind(("127.0.0.1", 0))
    sock.listen()
    return sock, sock.getsockname()[1]


def test_an_address_that_is_taken_is_named():
    sock, port = taken()
    listen = f"127.0.0.1:{port}"
    with sock, pytest.raises(ProcessError, match=f"{listen}.*ss -ltnp"):
        trio.run(metrics.serve, process(listen), None, None)


def test_the_next_process_waits_for_the_address_of_the_one_that_ends():
    sock, port = taken()

    async def main():
        async with trio.open_nursery() as nursery:
            await nursery.start(
                lambda task_status: metrics.serve(
                    process(f"127.0.0.1:{port}"), lambda _page: None, lambda: "", patience_s=10,
                    task_status=task_status,
                )
            )  # fmt: skip
            sock.close()
            await trio.sleep(2 * metrics.RETRY_S)
            ((status, _, _),) = await trio.to_thread.run_sync(ask, port, ("GET", "/health"))
            nursery.cancel_scope.cancel()
            return status

    assert trio.run(main) == 200


def test_a_mount_goes_on_without_an_address_that_nobody_gives_up():
    sock, port = taken()
    with sock, structlog.testing.capture_logs() as logs:
        listen = process(f"127.0.0.1:{port}")
        trio.run(lambda: metrics.serve(listen, None, None, patience_s=0.1))
    assert [entry["event"] for entry in logs] == ["metrics_not_served"]


def test_processes_keep_their_addresses_from_one_start_to_the_next(tmp_path):
    for name, more in (("meta1", ""), ("client", '[metrics]\nlisten = ":9"\n')):
        (tmp_path / name).mkdir()
        (tmp_path / name / "cfs.toml").write_text(f"[node]\nport = 7\n{more}")
    ports = iter([11, 12, 13])
    first = Addresses(tmp_path, lambda taken: (next(ports), taken)[0])
    assert first.choose(["meta1", "client"]) == {"meta1": "127.0.0.1:11", "client": ":9"}
    said = first.write()
    assert said[0].endswith(f"{CONFIGURATION}")
    assert "client, meta1 ran before" in said[1]
    assert (tmp_path / RULES).exists()
    again = Addresses(tmp_path, lambda _taken: 99)
    assert again.choose(["client", "meta1"]) == {"meta1": "127.0.0.1:11", "client": ":9"}
