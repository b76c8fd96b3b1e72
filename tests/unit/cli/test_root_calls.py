"""Tests that a failed cluster management RPC raises one plain error that callers can catch."""

import signal
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import trio
import typer

from cfs.cli import calls
from cfs.core.errors import DeadlineExceeded, Malformed, Refused


def call_fake_leader(monkeypatch, tmp_path, method, refuse):
    """Send a cluster management RPC to a fake leader that answers with the given function."""

    async def run(*, task_status):
        task_status.started()
        await trio.sleep_forever()

    process = SimpleNamespace(
        pool=SimpleNamespace(run=run, starting=nullcontext),
        leader=SimpleNamespace(call=refuse),
        view=None,
    )
    monkeypatch.setattr("cfs.fs.node.process.Process", lambda _directory: process)
    calls.call_root(tmp_path, method, None)


def test_a_timeout_raises_a_plain_error_instead_of_a_group(monkeypatch, tmp_path):
    async def refuse(*_words, **_options):
        raise DeadlineExceeded("no root leader answered in time")

    with pytest.raises(DeadlineExceeded):
        call_fake_leader(monkeypatch, tmp_path, "root.status", refuse)


@pytest.mark.parametrize(
    "expected", ["there is no command 'new': old, older", "old takes no 'newer'"]
)
def test_a_command_unknown_to_the_leader_suggests_an_upgrade(monkeypatch, tmp_path, expected):
    async def refuse(*_words, **_options):
        raise Malformed(expected)

    with pytest.raises(Refused, match="upgrade the metadata nodes first"):
        call_fake_leader(monkeypatch, tmp_path, "root.admin", refuse)


@pytest.fixture
def interruptible():
    """Install the default SIGINT handler, which a shell disables for background jobs."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("interruptible")
def test_ctrl_c_in_a_nursery_is_a_plain_interrupt_and_ends_a_watch():
    async def main():
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.sleep_forever)
                signal.raise_signal(signal.SIGINT)
                await trio.sleep_forever()

    with pytest.raises(KeyboardInterrupt):
        calls.run_once(main)
    with pytest.raises(typer.Exit) as ended, calls.until_interrupted():
        calls.run_once(main)
    assert ended.value.exit_code == 0
