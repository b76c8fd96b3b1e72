"""When a shard's leader may take leases from a client that does not answer."""

import math
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.fs.meta.leases.leases import TERM_MS, LeaseTable
from cfs.fs.meta.leases.revocations import Revocations

SESSION, INO = 7, 9
TERM_S, GRACE_S = TERM_MS / 1000, 45.0


class Leader:
    """A lease table with one session, and a log in which a proposal takes a second."""

    def __init__(self, level):
        self.table, self.log, self.unpinned = LeaseTable(), [], []
        self.peer = SimpleNamespace(role="client", name="a", hung_up_at=math.inf)
        self.entry = self.table.open(SESSION, self.peer, ())
        self.revocations = Revocations(
            shard=0,
            table=self.table,
            propose=self.propose,
            on_unpinned=lambda: self.unpinned.append(trio.current_time()),
            level=lambda: level,
            lock_grace_s=lambda: GRACE_S,
        )

    async def propose(self, *commands):
        self.log.append((trio.current_time(), *commands))
        await trio.sleep(1)


def run(test, level=levels.WRITE_GRACE):
    async def main():
        with trio.fail_after(600):
            await test(Leader(level))

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("level", [levels.STALLS - 1, levels.STALLS])
def test_leases_are_revoked_only_after_the_client_has_stopped_trusting_them(level):
    async def test(leader):
        await leader.revocations.revoke(SESSION, (INO,))
        [(proposed_at, _)] = leader.log
        assert proposed_at > TERM_S

    run(test, level)
