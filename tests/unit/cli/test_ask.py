"""What a question meets is one error, which those who ask again can catch."""

import signal
from types import SimpleNamespace

import pytest
import trio
import typer

from cfs.cli import ask
from cfs.core.errors import DeadlineExceeded, Malformed, Refused


def asked(monkeypatch, tmp_path, method, refuse):
    """Ask a root leader who answers by `refuse`."""

    async def run(*, task_status):
        task_status.started()
        await trio.sleep_forever()

    process = SimpleNamespace(
        pool=SimpleNamespace(run=run), leader=SimpleNamespace(ask=refuse), view=None
    )
    monkeypatch.setattr("cfs.fs.node.process.Process", lambda _directory: process)
    ask.ask_root(tmp_path, method, None)


def test_an_unanswered_question_raises_one_error_and_no_group(monkeypatch, tmp_path):
    async def refuse(*_words, **_options):
        raise DeadlineExceeded("no root leader answered in time")

    with pytest.raises(DeadlineExceeded):
        asked(monkeypatch, tmp_path, "root.status", refuse)


@pytest.mark.parametrize("says", ["there is no command 'new': old, older", "old takes no 'newer'"])
def test_a_leader_that_does_not_know_a_command_yet_is_told_of(monkeypatch, tmp_path, says):
    async def refuse(*_words, **_options):
        raise Malformed(says)

    with pytest.raises(Refused, match="upgrade the metadata nodes first"):
        asked(monkeypatch, tmp_path, "root.admin", refuse)


@pytest.fixture
def interruptible():
    """Take ^C as a terminal's process does: who is started behind a shell's `&` ignores it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("interruptible")
def test_an_interrupt_in_a_nursery_is_a_plain_one_and_ends_what_is_watched():
    async def main():
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.sleep_forever)
                signal.raise_signal(signal.SIGINT)
                await trio.sleep_forever()

    with pytest.raises(KeyboardInterrupt):
        ask.run_once(main)
    with pytest.raises(typer.Exit) as ended, ask.until_interrupted():
        ask.run_once(main)
    assert ended.value.exit_code == 0
