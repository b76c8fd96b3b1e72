"""The S3 benchmark must notice wrong responses, count every process, and compare like with like."""

import contextlib
import socket
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from bench import s3_rows
from bench.cpu import own_cpu_s
from bench.mounts import SystemFailedError
from bench.s3_client import HOST, Bucket, at_once, send
from bench.usage import family_cpu_s

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n2\r\n%s\r\n0\r\n\r\n"


@contextlib.contextmanager
def answering(*responses):
    """Yield a bucket whose server sends these responses on one connection, and then closes it."""

    def serve():
        with listener.accept()[0] as connection, connection.makefile("rb") as requests:
            for response in responses:
                while requests.readline().strip():
                    pass
                connection.sendall(response)

    with socket.create_server((HOST, 0)) as listener:
        listener.settimeout(60)
        thread = threading.Thread(target=serve)
        thread.start()
        yield Bucket(listener.getsockname()[1], "bucket", "access", "secret")
        thread.join()


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (OK + b"Content-Length: 4\r\n\r\nabcX", "wrong bytes"),
        (OK + b"Content-Length: 5\r\n\r\nabcde", "wrong bytes"),
        (CHUNKED % b"ab", "wrong bytes after offset 2"),
        (OK + b"Content-Length: 3\r\n\r\nabc", "3 bytes instead of 4"),
        (OK + b"Content-Length: 4\r\n\r\nabc", "closed the connection"),
        (b"HTTP/1.1 503 Slow Down\r\nContent-Length: 4\r\n\r\nabcd", "status 503"),
    ],
)
def test_a_wrong_response_fails(response, message):
    with answering(response) as bucket, pytest.raises(SystemFailedError, match=message):
        send([bucket.request("GET", "key", content=b"abcd")])


def test_each_kind_of_response_is_read_to_its_end():
    head = OK + b"Content-Length: 4\r\n\r\n"
    responses = head, CHUNKED % b"cd", b"HTTP/1.1 204 No Content\r\n\r\n", head + b"abcd", head
    with answering(*responses) as bucket:
        get = bucket.request("GET", "key", content=b"abcd")
        right, wrong = (bucket.request("HEAD", "key", size=size) for size in (4, 5))
        with pytest.raises(SystemFailedError, match="HEAD /bucket/key got 4 bytes instead of 5"):
            send([right, get, bucket.request("DELETE", "key"), get, wrong])


def test_a_failure_of_one_process_fails_the_row():
    def load(number):
        if number == 1:
            raise SystemFailedError("wrong bytes")

    assert at_once(load, [0, 2]) > 0
    with pytest.raises(SystemFailedError, match="wrong bytes"):
        at_once(load, [0, 1, 2])


def test_an_overwrite_has_the_keys_of_earlier_objects_and_other_bytes():
    old, new = s3_rows.Objects(None, "a", 1000), s3_rows.Objects(None, "a", 320, generation=1)
    assert set(new.keys()) < set(old.keys())
    assert len({objects.content(key) for objects in (old, new) for key in new.keys()}) == 640  # noqa: SIM118


def test_cpu_time_includes_running_and_ended_children():
    program = """
import os, sys, time
def child(stays):
    if pid := os.fork():
        return pid
    while time.process_time() < 0.1:
        pass
    if stays:
        print(flush=True)
        sys.stdin.read()
    os._exit(0)
os.waitpid(child(False), 0)
os.waitpid(child(True), 0)
"""
    words = [sys.executable, "-c", program]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        # The time of an ended child is rounded down to ticks.
        assert 0.17 < family_cpu_s([parent.pid]) - own_cpu_s(parent.pid) < 0.3


def test_rounds_are_interleaved_and_a_failed_server_is_left_out(monkeypatch):
    events = []

    def server(label):
        def start():
            events.append(label)
            if events.count("b") == 2 and label == "b":
                raise SystemFailedError("no start")
            return ()

        return SimpleNamespace(label=label, start=start, stop=lambda: events.append("."))

    monkeypatch.setattr(s3_rows, "Round", lambda *_: SimpleNamespace(measure=lambda _: {}))
    options = SimpleNamespace(rounds=3, scale=1, idle=1)
    runs, failures = s3_rows.run_rounds([*map(server, "abc")], options)
    assert "".join(events) == "a.b.c." + "b.c.a." + "c.a."
    assert (runs, failures) == ({"a": [{}] * 3, "c": [{}] * 3}, {"b": "no start"})


def test_ratios_pair_the_rounds():
    def rounds(*figures):
        return [{"GET": {"rate": r, "cpu_ms": c}, "idle": {"cpu_ms": 0}} for r, c in figures]

    lines = s3_rows.report({"new": rounds((20, 1), (60, 3)), "old": rounds((10, 4), (30, 12))})
    assert [line for line in lines.splitlines() if line and "---" not in line] == [
        "| Rate per second | new | old |",
        "| GET | 40.0 | 20.0 |",
        "| Rate per second | new / old |",
        "| GET | 2.00 ± 0.00 |",
        "| CPU time, ms | new | old |",
        "| GET | 2.00 | 8.00 |",
        "| idle | 0.00 | 0.00 |",
        "| CPU time | new / old |",
        "| GET | 0.25 ± 0.00 |",
        "| idle | - |",
    ]
