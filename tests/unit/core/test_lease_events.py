"""Single events of the lease machines; `tests/model/test_leases.py` explores their histories."""

import pytest

from cfs.core.api.meta import Lease
from cfs.core.leases import leader
from cfs.core.leases.client import Action, ClientLease, State
from cfs.core.leases.leader import LeaderLease

READ, WRITE = int(Lease.READ), int(Lease.WRITE)
OWN, OTHER = 1, 2


@pytest.mark.parametrize("writes", [False, True])
def test_an_answer_returns_write_only_if_that_was_recalled(writes):
    assert LeaderLease().answered(OWN, OWN, writes=writes, downgrades=False) == writes
    assert not LeaderLease().answered(OWN, OTHER, writes=writes, downgrades=False)


@pytest.mark.parametrize(("session", "is_free"), [(OWN, True), (OTHER, False)])
def test_an_inode_is_free_unless_another_session_reads_or_changes_it(session, is_free):
    read, changed = LeaderLease(), LeaderLease()
    read.grant(session, None, READ)
    changed.begin_change(session)
    assert read.is_free(OWN) == changed.is_free(OWN) == is_free


def recall_read(lease, newest):
    lease.recall(newest, writes=False)
    lease.surrender(newest, 0, downgrades=False)
    lease.answer(newest)


@pytest.mark.parametrize("event", [recall_read, ClientLease.changed, ClientLease.lose])
def test_a_machine_is_needed_until_the_requests_that_it_has_outdated_end(event):
    lease = ClientLease()
    event(lease, 5)
    assert not lease.is_obsolete(5)
    assert lease.is_obsolete(6)


@pytest.mark.parametrize(("changes", "action"), [(False, Action.CACHE), (True, Action.IGNORE)])
def test_a_grant_outlasts_a_recall_of_read_unless_the_client_has_made_a_change(changes, action):
    lease = ClientLease()
    lease.acquire()
    if changes:
        lease.changed(1)
    recall_read(lease, 1)
    assert lease.granted(1, 0, WRITE, 1) is action


def test_a_change_alone_does_not_outdate_a_grant():
    lease = ClientLease()
    lease.changed(1)
    assert lease.granted(1, 0, WRITE, 1) is Action.CACHE


# --- the client


def holding(modes):
    lease = ClientLease()
    assert lease.granted(1, 0, modes, 1) is Action.CACHE
    return lease


def outdates(lease, request):
    """Return whether a request is the last whose reply can grant neither READ nor WRITE."""
    verdicts = [lease.judge(n, 0, modes) for n in (request, request + 1) for modes in (READ, WRITE)]
    return verdicts == [Action.IGNORE, Action.IGNORE, Action.CACHE, Action.CACHE]


def test_a_lease_passes_through_its_states():
    lease, newest = ClientLease(), 1
    for event, state in (
        (lease.acquire, State.ACQUIRING),
        (lease.acquire_ended, State.NONE),
        (lambda: lease.granted(newest, 0, READ, newest), State.READ),
        (lambda: lease.granted(newest, 0, WRITE, newest), State.WRITE),
        (lambda: lease.recall(newest, writes=True), State.RECALLED),
        (lambda: lease.answer(newest), State.WRITE),
        (lambda: lease.release(newest), State.RELEASING),
        (lambda: lease.send_release(newest, is_numbered=False), State.RELEASING),
        (lambda: lease.released(newest), State.NONE),
        (lambda: lease.send_drop(READ), State.RELEASING),
        (lambda: lease.dropped(newest), State.NONE),
        (lease.created, State.WRITE),
    ):
        event()
        assert lease.state is state
        assert lease.is_writable == (state is State.WRITE)
        assert lease.is_obsolete(newest + 1) == (state is State.NONE)


@pytest.mark.parametrize("modes", [READ, WRITE])
def test_no_grant_is_taken_from_before_a_reassertion_or_during_an_unnumbered_release(modes):
    lease = ClientLease()
    assert (lease.granted(5, 5, modes, 5), lease.modes) == (Action.IGNORE, 0)
    lease.release(5)
    assert lease.send_release(6, is_numbered=False) is Action.SEND
    assert (lease.judge(7, 0, modes), lease.acquire()) == (Action.IGNORE, Action.WAIT)
    lease.released(7)
    assert outdates(lease, 7)
    assert lease.acquire() is Action.SEND


def test_a_release_waits_for_an_acquire_and_is_cancelled_by_its_grant():
    for modes, action in ((READ, Action.SEND), (WRITE, Action.IGNORE)):
        lease = holding(WRITE)
        lease.release(2)
        lease.acquire()
        assert (lease.modes, lease.send_release(3, is_numbered=True)) == (0, Action.WAIT)
        lease.granted(3, 0, modes, 3)
        lease.acquire_ended()
        assert lease.send_release(4, is_numbered=True) is action
        assert outdates(lease, 4) == (action is Action.SEND)


def test_a_drop_spares_held_modes_and_keeps_out_only_read():
    assert holding(READ).send_drop(READ) == 0
    lease = ClientLease()
    assert lease.send_drop(READ) == READ
    assert (lease.judge(2, 0, READ), lease.judge(2, 0, WRITE)) == (Action.IGNORE, Action.CACHE)
    lease.dropped(2)
    assert (lease.is_current(2, 0), lease.is_current(3, 0)) == (False, True)


def test_a_lease_covers_the_reply_that_granted_it_and_those_to_later_requests():
    lease = ClientLease()
    lease.granted(2, 0, READ, 4)
    assert [lease.covers(request, 0) for request in (1, 2, 4, 5)] == [False, True, False, True]
    lease.granted(6, 0, WRITE, 7)
    assert (lease.covers(5, 0), lease.covers(5, 5)) == (True, False)


@pytest.mark.parametrize("writes", [False, True])
def test_each_step_of_a_recall_outdates_the_replies_on_their_way(writes):
    lease = holding(READ)
    lease.recall(2, writes=writes)
    assert lease.judge(2, 0, READ) is Action.IGNORE
    assert lease.judge(2, 0, WRITE) is (Action.IGNORE if writes else Action.WAIT)
    assert lease.surrender(3, 0, downgrades=True) is Action.FORGET
    assert (lease.modes, lease.judge(3, 0, READ)) == (0, Action.IGNORE)
    lease.answer(4)
    assert lease.judge(4, 0, READ) is Action.IGNORE
    assert outdates(lease, 4) == writes


@pytest.mark.parametrize(("downgrades", "floor"), [(True, 0), (False, 0), (True, 9)])
def test_a_recalled_writer_keeps_read_only_if_the_leader_will_record_it(downgrades, floor):
    lease, keeps = holding(WRITE), downgrades and not floor
    lease.recall(2, writes=False)
    action = lease.surrender(3, floor, downgrades=downgrades)
    assert (action, lease.modes) == (
        (Action.KEEP_ATTRIBUTES, READ) if keeps else (Action.FORGET, 0)
    )
    assert lease.judge(3, 0, WRITE) is Action.IGNORE


def test_only_an_undisturbed_writer_hands_back_or_downgrades():
    dropping, acquiring, handed_back, downgraded = (holding(WRITE) for _ in range(4))
    dropping.send_drop(READ)
    acquiring.acquire()
    for lease in (holding(READ), dropping):
        assert lease.hand_back(2) is lease.downgrade(2) is Action.IGNORE
    assert acquiring.downgrade(2) is Action.IGNORE
    assert handed_back.hand_back(2) is downgraded.downgrade(2) is Action.SEND
    assert (handed_back.state, handed_back.modes) == (State.RECALLED, READ | WRITE)
    assert (downgraded.state, outdates(downgraded, 2)) == (State.READ, True)


# --- the leader


def busy(event, session):
    lease = LeaderLease()
    event(lease, session)
    assert not lease.is_unused
    return lease


def test_read_is_granted_and_recorded_unless_it_conflicts():
    for lease, writer, asked, granted in (
        (LeaderLease(), None, READ, READ),
        (LeaderLease(), None, 0, 0),
        (LeaderLease(), OWN, 0, READ | WRITE),
        (LeaderLease(), OTHER, READ, 0),
        (busy(LeaderLease.begin_change, OWN), None, READ, READ),
        (busy(LeaderLease.begin_change, OTHER), None, READ, 0),
        (busy(LeaderLease.begin_recall, OWN), OWN, READ, 0),
        (busy(LeaderLease.begin_recall, OTHER), None, READ, READ),
    ):
        assert lease.grant(OWN, writer, asked) == granted
        assert lease.conflicts(OTHER, None, changes=True) == ({OWN} if granted else set())


def test_a_writer_gets_read_for_a_release_that_waits_for_nothing():
    for lease, writer, may in (
        (LeaderLease(), OWN, True),
        (LeaderLease(), OTHER, False),
        (busy(LeaderLease.begin_change, OTHER), OWN, False),
        (busy(LeaderLease.begin_recall, OWN), OWN, False),
    ):
        assert lease.hand_back(OWN, writer) == (OWN in lease.readers) == may
        lease.downgrade(OWN, writer)
        assert lease.readers == ((OWN,) if writer == OWN else ())


def test_a_read_conflicts_with_the_writer_and_a_change_with_the_readers_too():
    lease = LeaderLease()
    for session, modes in ((OWN, READ), (OTHER, READ), (4, WRITE)):
        lease.reasserted(session, modes)
    assert lease.conflicts(OWN, 3, changes=False) == {3}
    assert lease.conflicts(OWN, 3, changes=True) == {OTHER, 3}
    assert not lease.is_unused


def test_reasserted_modes_are_lost_unless_they_are_on_record():
    lease = LeaderLease()
    lease.reasserted(OWN, READ)
    assert [lease.is_lost(OWN, None, modes) for modes in (READ, WRITE)] == [False, True]
    assert [lease.is_lost(OTHER, None, modes) for modes in (0, READ)] == [False, True]
    assert not lease.is_lost(OTHER, OTHER, READ | WRITE)


@pytest.mark.parametrize("downgrades", [False, True])
def test_a_recall_and_a_change_leave_nothing_but_a_downgraded_lease(downgrades):
    lease = busy(LeaderLease.begin_change, OTHER)
    lease.reasserted(OWN, 0 if downgrades else READ)
    lease.begin_recall(OWN)
    lease.drop(OTHER)
    assert (lease.is_recalled(OWN), lease.is_recalled(OTHER)) == (True, False)
    assert (lease.forfeited(OWN), lease.forfeited(OTHER)) == (READ | WRITE, READ)
    lease.answered(OWN, OWN, writes=True, downgrades=downgrades)
    lease.end_recall(OWN)
    lease.end_change(OTHER)
    assert lease.is_unused != downgrades


def test_a_release_ends_only_its_own_sessions_earlier_grants():
    holder = leader.acquired(leader.acquired(None, OWN, 3), OWN, 5)
    assert holder == leader.acquired(holder, OWN, 4) == leader.acquired(holder, OTHER, 9)
    assert [leader.is_released(holder, OWN, before) for before in (0, 5, 6)] == [True, False, True]
    assert not leader.is_released(holder, OTHER, 0)
    assert not leader.is_released(None, OWN, 0)


def test_delayed_messages_are_recognised_unless_their_client_is_too_old():
    assert [leader.is_late(generation, 2) for generation in (0, 1, 2)] == [False, True, False]
    assert [leader.is_fresh(quoted, (2,)) for quoted in (None, (1,), (2,))] == [True, False, True]


def test_only_the_writers_own_changes_take_no_latch():
    assert not leader.needs_latch(OWN, OWN, acquires=False)
    assert leader.needs_latch(OWN, OWN, acquires=True)
    assert leader.needs_latch(OWN, OTHER, acquires=False)


def suspended(newest=5):
    lease = ClientLease(modes=READ | WRITE)
    assert lease.suspend(newest) is Action.SEND
    return lease


def test_a_suspended_lease_allows_no_change_and_outdates_the_grants_on_their_way():
    lease = suspended()
    assert (lease.state, lease.is_writable) == (State.SUSPENDED, False)
    assert lease.granted(5, 0, WRITE, 5) is Action.IGNORE


@pytest.mark.parametrize("fields", [{"modes": READ}, {"modes": WRITE, "acquiring": 1}])
def test_only_a_write_lease_that_is_not_being_acquired_is_suspended(fields):
    lease = ClientLease(**fields)
    assert lease.suspend(5) is Action.IGNORE
    assert lease == ClientLease(**fields)


def test_a_lease_is_resumable_from_the_end_of_its_suspension_until_a_recall():
    assert not ClientLease(modes=WRITE).is_resumable
    lease = suspended()
    assert not lease.is_resumable
    lease.suspended()
    assert lease.is_resumable
    lease.recall(5, writes=True)
    assert not lease.is_resumable
    assert lease.downgrade(5) is Action.IGNORE
    lease.surrender(5, 0, downgrades=True)
    lease.answer(5)
    assert not lease.is_resumable


@pytest.mark.parametrize(("request_", "is_writable"), [(5, False), (6, True)])
def test_only_a_request_after_the_suspension_resumes_a_lease(request_, is_writable):
    lease = suspended()
    lease.resumed(request_)
    assert lease.is_writable == is_writable


def test_a_machine_is_needed_while_its_suspension_may_take_effect():
    lease = suspended()
    lease.lose(5)
    assert not lease.is_obsolete(6)
    lease.suspended()
    assert lease.is_obsolete(6)


def test_a_lease_is_given_up_once_and_stays_recalled_until_its_release():
    lease = ClientLease()
    lease.created()
    assert lease.give_up(1) is Action.SEND
    assert (lease.state, lease.modes) == (State.RECALLED, 0)
    assert lease.give_up(1) is Action.IGNORE


def test_only_another_sessions_lease_is_flushed_and_not_during_its_recall():
    lease = LeaderLease()
    assert lease.may_flush(OWN, OTHER)
    assert not lease.may_flush(OWN, OWN)
    assert [lease.is_flushed(OTHER, by) for by in (OTHER, OWN, None)] == [True, False, False]
    lease.begin_recall(OTHER)
    assert not lease.may_flush(OWN, OTHER)
