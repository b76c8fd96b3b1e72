"""Single events of the lease machines; `tests/model/test_leases.py` explores their histories."""

import pytest

from cfs.core.api.meta import Lease
from cfs.core.leases.client import Action, ClientLease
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
