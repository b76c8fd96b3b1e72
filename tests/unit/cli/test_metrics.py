"""The `/metrics` and `/health` routes, tested with an HTTP client."""

import http.client
import json
import socket
from types import SimpleNamespace

import pytest
import structlog
import trio

from cfs.cli.commands.up import free_port
from cfs.cli.up_metrics import CONFIGURATION, RULES, Addresses
from cfs.fs.metrics.clients import DIRTY
from cfs.fs.node import metrics
from cfs.fs.node.processes import ProcessError
from cfs.net.counters import Counters
from cfs.net.system import SystemEntropy
from cfs.net.usage import Usage
from cfs.net.workers import Workers


def process(listen):
    return SimpleNamespace(
        metrics=listen,
        member=SimpleNamespace(role="client", name="b\u00e4r"),
        started_ms=1000,
        view=SimpleNamespace(epoch=3),
        counters=Counters(),
        usage=Usage(),
        workers=Workers("client"),
        entropy=SystemEntropy(),
    )


def send_requests(port, *requests):
    """Send requests on one connection; return each response's status, type and body."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    answers = []
    for method, path in requests:
        connection.request(method, path)
        answer = connection.getresponse()
        answers.append((answer.status, answer.headers["content-type"], answer.read().decode()))
    connection.close()
    return answers


def serve(story, *, health_error="", **options):
    """Run a test function in a thread while the monitoring service is up."""
    port = free_port()

    async def main():
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                await nursery.start(
                    lambda task_status: metrics.serve(
                        process(f"127.0.0.1:{port}"),
                        lambda page: page.put(DIRTY, 12),
                        lambda: health_error,
                        task_status=task_status,
                        **options,
                    )
                )
                result = await trio.to_thread.run_sync(story, port)
                nursery.cancel_scope.cancel()
                return result

    return trio.run(main)


def test_only_the_documented_routes_are_served():
    requests = [
        ("GET", "/metrics"),
        ("HEAD", "/metrics"),
        ("GET", "/"),
        ("GET", "/x"),
        ("POST", "/health"),
        ("GET", "/health/"),
    ]
    answers = serve(lambda port: send_requests(port, *requests))
    assert [status for status, _, _ in answers] == [200, 200, 200, 404, 405, 200]
    assert answers[0][1].startswith("text/plain; version=0.0.4")
    assert "\ncfs_client_dirty_bytes 12\n" in answers[0][2]
    assert answers[1][2] == ""
    assert all("/metrics" in answer[2] for answer in answers[2:4])
    assert json.loads(answers[5][2])["status"] == "ok"


def test_an_unhealthy_process_reports_the_reason():
    ((status, kind, body),) = serve(
        lambda port: send_requests(port, ("GET", "/health")), health_error="no disk"
    )
    assert (status, kind) == (503, "application/json")
    health = json.loads(body)
    assert (health["status"], health["reason"], health["node"]) == (
        "failing",
        "no disk",
        "b\u00e4r",
    )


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


def test_a_new_daemon_waits_for_the_old_one_to_release_the_address():
    sock, port = taken()

    async def main():
        async with trio.open_nursery() as nursery:
            await nursery.start(
                lambda task_status: metrics.serve(
                    process(f"127.0.0.1:{port}"),
                    lambda _page: None,
                    lambda: "",
                    timeout_s=10,
                    task_status=task_status,
                )
            )
            sock.close()
            await trio.sleep(2 * metrics.RETRY_S)
            ((status, _, _),) = await trio.to_thread.run_sync(
                send_requests, port, ("GET", "/health")
            )
            nursery.cancel_scope.cancel()
            return status

    assert trio.run(main) == 200


def test_a_mount_continues_if_the_metrics_address_stays_busy():
    sock, port = taken()
    with sock, structlog.testing.capture_logs() as logs:
        listen = process(f"127.0.0.1:{port}")
        trio.run(lambda: metrics.serve(listen, None, None, timeout_s=0.1))
    assert [entry["event"] for entry in logs] == ["metrics_not_served"]


def test_processes_keep_their_addresses_from_one_start_to_the_next(tmp_path):
    for name, more in (("meta1", ""), ("client", '[metrics]\nlisten = ":9"\n')):
        (tmp_path / name).mkdir()
        (tmp_path / name / "cfs.toml").write_text(f"[node]\nport = 7\n{more}")
    ports = iter([11, 12, 13])
    first = Addresses(tmp_path, lambda taken: (next(ports), taken)[0])
    assert first.choose(["meta1", "client"]) == {"meta1": "127.0.0.1:11", "client": ":9"}
    hints = first.write()
    assert hints[0].endswith(f"{CONFIGURATION}")
    assert "client, meta1 already ran" in hints[1]
    assert (tmp_path / RULES).exists()
    again = Addresses(tmp_path, lambda _taken: 99)
    assert again.choose(["client", "meta1"]) == {"meta1": "127.0.0.1:11", "client": ":9"}
