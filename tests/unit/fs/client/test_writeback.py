"""The data that write-back has stored when a call returns, or a later change takes effect."""

import os

import trio

from cfs.core.meta import read
from tests.unit.fs.client.test_ordering import NO_TIMER, stored_size
from tests.unit.fs.client.test_stalls import no_journals  # noqa: F401 - a fixture
from tests.unit.fs.client.test_write_grace import clients
from tests.unit.fs.client.world import run


async def until(condition):
    with trio.fail_after(5):
        while not condition():  # noqa: ASYNC110 - virtual time
            await trio.sleep(0.0002)


def test_a_rename_follows_the_data_written_since_an_earlier_commit_was_queued():
    async def scenario(world):
        a, _, work = await clients(world, **NO_TIMER)
        fh, attr = await a.create_file(work, b"first", 0o644, os.O_WRONLY)
        await a.write(fh, 0, b"old")
        await a.rename(work, b"first", work, b"second")
        await a.write(fh, 3, b"new")
        await a.rename(work, b"second", work, b"third")
        await until(lambda: read.lookup(world.shared.state, work, b"third"))
        assert stored_size(world, attr.ino) == 6

    run(scenario)
