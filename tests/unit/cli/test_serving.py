"""Tests that a signal stops a mount daemon without interrupting its write-back of dirty data."""

import os
import signal
import subprocess
import sys

import pytest

DAEMON = """
import os, signal, structlog, sys, trio
from cfs.cli.serving import serve_to_the_end
structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))

async def serve(*, task_status):
    try:
        if sys.argv[1] == "serving":
            task_status.started()
        print("up", flush=True)
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            print("storing", flush=True)
            await trio.to_thread.run_sync(sys.stdin.readline)
            print("stored", flush=True)

trio.run(serve_to_the_end, serve, lambda: None, lambda: print("given up", flush=True))
"""


@pytest.mark.parametrize("when", ["starting", "serving"])
def test_signals_are_deferred_until_everything_is_stored(when):
    process = subprocess.Popen(
        [sys.executable, "-c", DAEMON, when],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout.readline() == "up\n"
        os.kill(process.pid, signal.SIGTERM)
        assert process.stdout.readline() == "storing\n"
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGTERM):
            os.kill(process.pid, number)
        assert process.communicate("go\n", timeout=30)[0] == "stored\n"
    finally:
        process.kill()
        process.wait()


def test_repeated_ctrl_c_aborts_the_write_back():
    process = subprocess.Popen(
        [sys.executable, "-c", DAEMON, "serving"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout.readline() == "up\n"
        os.kill(process.pid, signal.SIGINT)
        assert process.stdout.readline() == "storing\n"
        os.kill(process.pid, signal.SIGINT)
        assert process.stdout.readline() == "given up\n"
    finally:
        process.kill()
        process.communicate()
