"""When a shard's leader may take leases from a client that does not answer."""

import math
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api.meta import Lease
from cfs.core.errors import SessionExpired, SessionUnknown
from cfs.core.meta.commands import ExpireSession, GrantCredit, RecordChanges
from cfs.fs.meta.leases.leases import TERM_MS, LeaseTable
from cfs.fs.meta.leases.revocations import Revocations

SESSION, INO = 7, 9
TERM_S, GRACE_S = TERM_MS / 1000, 45.0
LEVELS = [levels.STALLS - 1, levels.STALLS, levels.newest()]


class Leader:
    """A lease table with one session, and a log in which a proposal takes a second."""

    def __init__(self, level):
        self.table, self.log, self.unpinned = LeaseTable(), [], []
        self.peer = SimpleNamespace(
            role="client", name="a", hung_up_at=math.inf, trickled_at=-math.inf
        )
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


def run(test, level=LEVELS[-1]):
    async def main():
        with trio.fail_after(600):
            await test(Leader(level))

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("level", LEVELS)
def test_leases_are_revoked_only_after_the_client_has_stopped_trusting_them(level):
    async def test(leader):
        leader.table.begin_recall(SESSION, INO)
        await leader.revocations.revoke(SESSION, (INO, INO + 1))
        [(proposed_at, *_, command)] = leader.log
        assert proposed_at > TERM_S
        assert level < levels.STALLS or command.inos == (INO,)

    run(test, level)


@pytest.mark.parametrize(
    ("level", "is_exact"),
    [
        (levels.LOST_DELEGATIONS - 1, []),
        (levels.LOST_DELEGATIONS, [False]),
        (levels.EXACT_HISTORIES, [True]),
        (levels.newest(), [True]),
    ],
)
def test_changes_are_recorded_from_the_entry_that_revokes_an_inode(level, is_exact):
    async def test(leader):
        leader.table.begin_recall(SESSION, INO)
        await leader.revocations.revoke(SESSION, (INO,))
        await leader.revocations.revoke(SESSION, ())
        ahead = [RecordChanges(session=SESSION, inos=(INO,), is_exact=exact) for exact in is_exact]
        if level >= levels.RETURNING_CLIENTS:
            ahead.insert(0, GrantCredit(session=SESSION, inos=(INO,)))
        assert [list(entry[1:-1]) for entry in leader.log] == [ahead, []]

    run(test, level)


@pytest.mark.parametrize("level", [levels.RETURNING_CLIENTS - 1, levels.newest()])
def test_a_session_that_its_client_ends_gets_no_credit(level):
    async def test(leader):
        await leader.revocations.expire(SESSION)
        await leader.revocations.end(SESSION)
        expire = ExpireSession(session=SESSION)
        credit = [GrantCredit(session=SESSION)] * (level >= levels.RETURNING_CLIENTS)
        assert [list(entry[1:]) for entry in leader.log] == [[*credit, expire], [expire]]

    run(test, level)


async def start(nursery, function, *arguments):
    nursery.start_soon(function, *arguments)
    await trio.testing.wait_all_tasks_blocked()


@pytest.mark.parametrize("level", LEVELS)
def test_a_session_is_not_served_and_keeps_its_leases_until_its_revocation_is_applied(level):
    async def test(leader):
        table, revocations = leader.table, leader.revocations
        table.grant(leader.entry, INO, None, Lease.READ | Lease.OPEN)
        table.unasserted.add(SESSION)
        async with trio.open_nursery() as nursery:
            await start(nursery, revocations.revoke, SESSION, (INO,))
            with pytest.raises((SessionUnknown, SessionExpired)):
                table.require_session(SESSION, leader.peer)
            assert table.of(INO).readers == (SESSION,)
            await revocations.concluded(SESSION)
            assert (table.of(INO).readers, table.unasserted) == ((), set())
        assert len(leader.log) == 1
        assert bool(leader.unpinned) == (SESSION not in table.sessions) == (level < levels.STALLS)

    run(test, level)


def test_a_session_that_this_leader_has_never_heard_is_revoked_or_expired_at_once():
    async def test(leader):
        leader.table.absent.add(SESSION + 1)
        await leader.revocations.revoke(SESSION + 1, ())
        await leader.revocations.expire(SESSION + 1)
        await leader.revocations.expire(SESSION)
        assert ([entry[0] for entry in leader.log], leader.unpinned) == ([0, 1, 2], [2])

    run(test)


def test_a_failed_proposal_is_concluded_by_a_later_entry():
    async def test(leader):
        with trio.move_on_after(0.5) as scope:
            await leader.revocations.expire(SESSION)
        assert scope.cancelled_caught
        for _ in range(2):
            await leader.revocations.concluded(SESSION)
        assert leader.log[1:] == [(0.5,)]

    run(test)


def test_a_session_is_concluded_after_the_last_of_two_revocations():
    async def test(leader):
        async with trio.open_nursery() as nursery:
            await start(nursery, leader.revocations.revoke, SESSION, ())
            await leader.revocations.expire(SESSION)
            await leader.revocations.concluded(SESSION)
            assert trio.current_time() > TERM_S + 1

    run(test)
