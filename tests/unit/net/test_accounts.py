"""Tests per-member server limits, and that they do not affect other members."""

import errno

import pytest
import trio
import trio.testing

from cfs.core.api import meta, store
from cfs.core.api.cluster import Role
from cfs.core.errors import FsError, Unavailable
from cfs.net.accounts import (
    ACCOUNTS_MAX,
    BOUNDS,
    LIST_MAX,
    LONG_LISTS,
    RATES,
    Account,
    Accounts,
    check_lists,
)


def on_virtual_time(test):
    trio.run(test, clock=trio.testing.MockClock(autojump_threshold=0))


def test_connections_are_limited_per_role_and_name():
    accounts = Accounts()
    mine = [accounts.enter("client", "a") for _ in range(BOUNDS.connections)]
    with pytest.raises(Unavailable, match="client a has 128 connections"):
        accounts.enter("client", "a")
    assert accounts.enter("client", "b") is not mine[0]
    assert accounts.enter("reader", "a") is not mine[0]
    mine[0].connections -= 1
    assert accounts.enter("client", "a") is mine[0]


def test_requests_in_flight_are_limited_in_number_and_bytes():
    account = Account(Role.CLIENT)
    size = BOUNDS.waiting_bytes // 4
    assert [account.begin(size) for _ in range(5)] == [True] * 4 + [False]
    account.end(size)
    assert account.begin(size)
    account = Account(Role.CLIENT)
    assert all(account.begin(0) for _ in range(BOUNDS.requests))
    assert not account.begin(0)


def test_methods_that_store_records_are_rate_limited():
    async def test():
        account, other = Account(Role.CLIENT), Account(Role.CLIENT)
        rate = RATES["root.renew"]
        for _ in range(rate.burst):
            account.spend("root.renew")
        for _ in range(3):
            with pytest.raises(Unavailable):
                account.spend("root.renew")
        other.spend("root.renew")
        account.spend("root.session")
        await trio.sleep(3600 / rate.per_hour + 1)
        account.spend("root.renew")
        with pytest.raises(Unavailable):
            account.spend("root.renew")
        node = Account(Role.META)
        for _ in range(3 * rate.burst):
            node.spend("root.renew")

    on_virtual_time(test)


def test_a_rate_outlives_the_connections_but_accounts_are_bounded():
    async def test():
        accounts = Accounts()
        account = accounts.enter("client", "a")
        account.connections -= 1
        assert accounts.enter("client", "a") is account
        for number in range(2 * ACCOUNTS_MAX):
            accounts.enter("client", f"c{number}").connections -= 1
        assert accounts.enter("client", "a") is account

    on_virtual_time(test)


def mutate(*ops):
    return meta.Mutate(shard=0, session=1, first_seq=1, acked=1, ops=ops)


def test_lists_are_bounded_wherever_they_are_in_a_message():
    held = tuple(meta.Held(n, 1) for n in range(LIST_MAX + 1))
    inos = tuple(range(LIST_MAX + 1))
    for message in (
        mutate(meta.Release(inos=inos)),
        mutate(meta.Unlink(parent=1, name=b"n"), meta.Release(inos=inos)),
        meta.Renew(session=1, shards=(0,), drop=held),
        store.FindChunks(chunk_ids=(b"",) * (LIST_MAX + 1)),
    ):
        with pytest.raises(FsError) as refusal:
            check_lists(message)
        assert refusal.value.errno == errno.E2BIG
    check_lists(meta.OpenSession(shard=0, session=1, held=held))
    assert LONG_LISTS["OpenSession"] > LIST_MAX
    check_lists(mutate(meta.Release(inos=inos[1:])))
    extents = tuple(meta.Extent(offset=n, length=1) for n in range(LIST_MAX))
    check_lists(mutate(meta.Commit(ino=1, extents=extents)))
