"""What the log writer reports as durable survives a power loss at that moment."""

import trio
import trio.testing

from cfs.core.raft.message import HardState
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record

GROUP = 1


def term(number):
    return Record(Kind.STATE, GROUP, HardState(term=number))


class Log:
    """A log writer on a disk that takes a second for each batch."""

    def __init__(self, nursery):
        self.disk, self.reports = MemoryDirectory(), []
        self.wal = Wal(self.disk)
        self.writer = LogWriter(self.wal, self.done, inline=self)
        self.writer.start(nursery)

    async def run(self, function):
        await trio.sleep(1)
        function()

    def done(self, saves, error):
        self.reports.append((dict(saves), error))
        self.writer.submit()

    def after_power_loss(self):
        self.disk.crash()
        return Wal(self.disk).replayed[GROUP]


def run(test):
    async def main():
        with trio.fail_after(600):
            async with trio.open_nursery() as nursery:
                await test(Log(nursery))
                nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_record_behind_a_batch_in_flight_is_awaited_too():
    async def test(log):
        log.writer.add(term(1))
        log.writer.submit()
        log.writer.add(term(2))
        await log.writer.written()
        assert log.after_power_loss().state.term == 2

    run(test)
