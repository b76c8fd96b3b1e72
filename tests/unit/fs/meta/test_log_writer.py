"""The event loop's bounded wait for the log thread."""

import threading
from unittest import mock

import pytest
import trio

from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.log.wal import LogFailed
from cfs.fs.meta.log.wal_format import Kind, Record

RECORD = Record(Kind.DOUBT, 1, False)
LONG_S = 120


def run(test, commit):
    """Run `test(writer, errors)`, where `errors` has an entry for each finished batch."""

    async def main():
        errors = []
        writer = LogWriter(mock.Mock(commit=commit), lambda _saves, error: errors.append(error))
        async with trio.open_nursery() as nursery:
            writer.start(nursery)
            writer.add(RECORD)
            try:
                with trio.fail_after(LONG_S):
                    await test(writer, errors)
            finally:
                writer.stop()

    trio.run(main)


@pytest.mark.parametrize("error", [None, LogFailed("the disk broke")])
def test_a_batch_that_ends_in_time_is_durable_unless_it_failed(error):
    async def test(writer, errors):
        assert writer.write_within(LONG_S) == (error is None)
        assert errors == [error]

    run(test, mock.Mock(side_effect=error))


def test_a_stalled_disk_releases_the_loop_and_each_batch_ends_once():
    disk = threading.Event()

    async def test(writer, errors):
        assert not writer.write_within(0.001)
        writer.add(RECORD)
        assert not writer.write_within(LONG_S)
        assert errors == []
        disk.set()
        while not errors:  # noqa: ASYNC110
            await trio.sleep(0.001)
        assert writer.write_within(LONG_S)
        assert errors == [None, None]

    run(test, lambda _prepared: disk.wait(LONG_S))


def test_the_tail_is_lent_only_while_a_grant_lasts():
    async def test(writer, _errors):
        grant, lend = mock.Mock(), writer._wal.lend
        await writer.keep_tail()  # a node without the engine has no store
        writer.store, writer.lends_tail = mock.Mock(), True
        writer.grant(grant)
        assert writer.write_within(LONG_S)
        writer.revoke(grant)
        writer.add(RECORD)
        assert writer.write_within(LONG_S)
        lend.assert_called_once_with(writer.store)

    run(test, mock.Mock())
