"""Tests that races never make a cross-shard operation fail with a spurious error.

It may fail only for a state that really existed.
"""

from __future__ import annotations

import errno
import inspect
import stat
from types import SimpleNamespace

import pytest
import trio

from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import commands
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.fs.meta.transactions.coordinator import Transactions, _NamespaceReader
from cfs.fs.meta.transactions.plan import EXCHANGE, NOREPLACE, ancestry, home_of_directory, plan
from tests.unit.fs.meta.test_outliving import hold_finishes
from tests.unit.fs.meta.test_service import create, run


async def directories(world, peer):
    """Create a directory in every shard and return their inodes by shard."""
    by_shard = {}
    for number in range(12):
        name = b"dir%d" % number
        attrs = await world.mutate(peer, 1, 0, create(1, name, stat.S_IFDIR | 0o755))
        by_shard.setdefault(shard_of(Ino(attrs[0].ino)), attrs[0].ino)
    return by_shard


def rename(parent, name, new_parent, new_name):
    return meta.Rename(parent=parent, name=name, new_parent=new_parent, new_name=new_name)


def once_while_planned(world, name, meanwhile):
    """Force a race: run a callback once, just after a cross-shard transaction looks up a name."""
    original = world.service.handlers["meta.lookup"]
    done = []

    async def lookup(context, request, payload):
        answer = original(context, request, payload)
        answer = await answer if inspect.isawaitable(answer) else answer
        if request.name == name and not done:
            done.append(True)
            await meanwhile()
        return answer

    world.service.transactions.leaders.serve({"meta.lookup": lookup})
    return done


def delegated(world, peer, session, directory, *ops):
    """Return a function that takes an exclusive directory lease and runs operations under it.

    The operations take no latches.
    """

    async def work():
        shard = shard_of(Ino(directory))
        await world.mutate(peer, session, shard, meta.Acquire(ino=directory))
        first = world.seqs[session, shard]
        world.seqs[session, shard] = first + len(ops)
        request = meta.Mutate(
            shard=shard, session=session, first_seq=first, acked=1, ops=ops, chained=True
        )
        reply = await world.call(peer, "meta.mutate", request)
        assert not any(result.error for result in reply.results)

    return work


def test_the_stale_parent_of_a_removed_directory_is_not_followed():
    class Space:
        """A fake inode table that holds one removed directory and its still existing parent.

        They are inodes 7 and 6.
        """

        async def attr(self, ino):
            await trio.lowlevel.checkpoint()
            return SimpleNamespace(parent={7: 6, 6: 1}[ino], nlink={7: 0, 6: 2}[ino])

    for directory, code in ((7, errno.ENOENT), (6, errno.EINVAL)):
        with pytest.raises(FsError) as error:
            trio.run(ancestry, Space(), directory, 6)
        assert error.value.errno == code


@pytest.mark.parametrize(
    "op",
    [
        meta.Unlink(parent=1, name=b"file", ino=9),
        meta.Rmdir(parent=1, name=b"directory", ino=9),
        *(
            meta.Rename(parent=1, name=b"file", new_parent=2, new_name=b"file", flags=flags, **must)
            for flags in (0, EXCHANGE)
            for must in ({"ino": 9}, {"replaces": 9}, {"replaces": 0})
        ),
    ],
)
def test_a_plan_checks_the_expected_inode_of_an_entry(op):
    class Space:
        async def lookup(self, parent, name):
            kind = stat.S_IFREG if name == b"file" else stat.S_IFDIR
            return SimpleNamespace(ino=parent + 10, kind=kind)

    with pytest.raises(FsError) as error:
        trio.run(plan, Space(), op, 0)
    assert error.value.errno == errno.ESTALE


def test_entries_of_different_shards_are_exchanged():
    async def test(world, a, b):
        homes = await directories(world, a)
        here, there = homes[1], homes[2]
        one, *_ = await world.mutate(a, 1, 1, create(here, b"one"))
        two, *_ = await world.mutate(a, 1, 2, create(there, b"two"))
        op = meta.Rename(
            parent=here, name=b"one", new_parent=there, new_name=b"two", flags=EXCHANGE
        )
        with trio.fail_after(5):
            await world.mutate(a, 1, 2, op)
        for shard, parent, name, attr in ((1, here, b"one", two), (2, there, b"two", one)):
            request = meta.Lookup(shard=shard, session=0, parent=parent, name=name, lease=False)
            assert (await world.call(b, "meta.lookup", request)).entry.ino == attr.ino

    run(test)


def test_a_name_that_was_replaced_meanwhile_is_not_absent():
    async def test(world, a, b):
        homes = await directories(world, a)
        one, two = homes[1], homes[2]
        await world.mutate(a, 1, 1, create(one, b"old"))
        (new, _) = await world.mutate(a, 1, 1, create(one, b"new"))

        async def replace():
            await world.mutate(b, 2, 1, rename(one, b"new", one, b"old"))
            await trio.sleep(1)  # the inode that was there is reclaimed

        replaced = once_while_planned(world, b"old", replace)
        await world.mutate(a, 1, 2, rename(one, b"old", two, b"moved"))
        assert replaced
        assert (await world.lookup(a, 1, two, b"moved")).entry.ino == new.ino
        with pytest.raises(FsError) as error:
            await world.mutate(a, 1, 2, rename(one, b"old", two, b"again"))
        assert error.value.errno == errno.ENOENT

    run(test)


@pytest.mark.parametrize(
    ("mode", "code"), [(stat.S_IFDIR | 0o755, errno.EISDIR), (stat.S_IFREG | 0o644, 0)]
)
def test_a_rename_replans_when_its_target_appears_concurrently(mode, code):
    async def test(world, a, b):
        homes = await directories(world, a)
        one, two = homes[1], homes[2]
        (file, _) = await world.mutate(a, 1, 1, create(one, b"f"))
        original = Transactions._begin
        met = []

        async def begin(self, *args):
            if not met:
                met.append(True)  # planned: nothing is there
                await delegated(world, b, 2, two, create(two, b"x", mode))()
            return await original(self, *args)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Transactions, "_begin", begin)
            if code:
                with pytest.raises(FsError) as error:
                    await world.mutate(a, 1, 2, rename(one, b"f", two, b"x"))
                assert error.value.errno == code
            else:
                await world.mutate(a, 1, 2, rename(one, b"f", two, b"x"))
                assert (await world.lookup(a, 1, two, b"x")).entry.ino == file.ino
        assert met

    run(test)


def test_a_noreplace_rename_fails_when_its_target_appears_concurrently():
    async def test(world, a, b):
        homes = await directories(world, a)
        one, two = homes[1], homes[2]
        await world.mutate(a, 1, 1, create(one, b"f"))
        came = once_while_planned(
            world, b"f", delegated(world, b, 2, two, create(two, b"x", stat.S_IFDIR | 0o755))
        )
        move = meta.Rename(parent=one, name=b"f", new_parent=two, new_name=b"x", flags=NOREPLACE)
        with pytest.raises(FsError) as error:
            await world.mutate(a, 1, 2, move)
        assert came
        assert error.value.errno == errno.EEXIST

    run(test)


def test_a_rename_replans_when_a_former_ancestor_is_removed():
    async def test(world, a, b):
        homes = await directories(world, a)
        one, two, three = homes[1], homes[2], homes[3]
        (upper, _) = await world.mutate(a, 1, 1, create(one, b"upper", stat.S_IFDIR | 0o755))
        (deep, _) = await world.mutate(a, 1, 1, create(upper.ino, b"deep", stat.S_IFDIR | 0o755))
        await world.mutate(a, 1, 3, create(three, b"moved", stat.S_IFDIR | 0o755))
        original = _NamespaceReader.attr
        left = []

        async def attr(self, ino):
            result = await original(self, ino)
            if ino == deep.ino and not left:
                left.append(True)
                await world.mutate(b, 2, 2, rename(upper.ino, b"deep", two, b"deep"))
                await world.mutate(b, 2, 1, meta.Rmdir(parent=one, name=b"upper"))
                await trio.sleep(1)
            return result

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(_NamespaceReader, "attr", attr)
            await world.mutate(a, 1, 1, rename(three, b"moved", deep.ino, b"moved"))
        assert left

    run(test)


def test_planning_waits_for_an_entry_locked_by_a_transaction():
    async def test(world, a, b):
        homes = await directories(world, a)
        one, two, three = homes[1], homes[2], homes[3]
        (created, _) = await world.mutate(a, 1, 3, create(three, b"f"))
        await world.mutate(a, 1, 1, meta.Link(ino=created.ino, parent=one, name=b"l"))
        blocked, answer = hold_finishes(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.mutate, a, 1, 2, rename(one, b"l", two, b"moved"))
            await blocked.wait()
            errors = []

            async def remove():
                try:
                    await world.mutate(b, 2, 1, meta.Rmdir(parent=one, name=b"l"))
                except FsError as error:
                    errors.append(error.errno)

            nursery.start_soon(remove)
            await trio.sleep(0.2)
            assert not errors  # the move is decided, so ENOTDIR would be stale
            answer.set()
        assert errors == [errno.ENOENT]

    run(test)


@pytest.mark.parametrize("leased", ["directory", "file"])
def test_no_write_lease_is_granted_on_what_a_transaction_will_still_change(leased):
    async def test(world, a, b):
        homes = await directories(world, a)
        file, directory = await world.mutate(a, 1, 1, create(homes[1], b"f"))
        before = {"directory": directory, "file": file}[leased]
        blocked, answer = hold_finishes(world, commands.TxnDecide)

        async def finish_later():
            await trio.sleep(0.2)
            answer.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.mutate, a, 1, 2, rename(homes[1], b"f", homes[2], b"moved"))
            await blocked.wait()
            nursery.start_soon(finish_later)
            (granted,) = await world.mutate(b, 2, 1, meta.Acquire(ino=before.ino))
        assert granted.version > before.version

    run(test)


def test_planning_a_move_waits_for_a_directory_being_created():
    async def test(world, a, b):
        homes = await directories(world, a)
        count = len(world.groups)
        name = next(
            name
            for name in (b"new%d" % n for n in range(99))
            if home_of_directory(1, name, count) == 1
        )
        blocked, answer = hold_finishes(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.mutate, a, 1, 0, create(1, name, stat.S_IFDIR | 0o755))
            await blocked.wait()  # its name shows, its inode does not
            moved = trio.Event()

            async def move():
                await world.mutate(b, 2, 1, rename(1, name, homes[1], b"moved"))
                moved.set()

            nursery.start_soon(move)
            await trio.sleep(0.2)
            assert not moved.is_set()
            answer.set()
        assert (await world.lookup(a, 1, homes[1], b"moved")).entry.kind == stat.S_IFDIR

    run(test)


def test_under_a_quota_a_replaced_directory_lingers_and_a_removed_one_does_not(monkeypatch):
    monkeypatch.setattr(ShardLeader, "may_linger", lambda *_: False)

    async def test(world, a, _b):
        names = [b"dir%d" % number for number in range(12)]
        made = [await world.mutate(a, 1, 0, create(1, n, stat.S_IFDIR | 0o755)) for n in names]
        inos = {name: attrs[0].ino for name, attrs in zip(names, made, strict=True)}
        moved = next(name for name in names if shard_of(Ino(inos[name])))
        del inos[moved]
        for name in inos:
            await world.mutate(a, 1, 0, rename(1, moved, 1, name))
            moved = name
        await world.mutate(a, 1, 0, meta.Rmdir(parent=1, name=moved))
        await trio.sleep(0.5)
        leaders = [world.service.shard_leader(shard) for shard in range(4)]
        assert all(leader.lingering for leader in leaders)
        assert {ino for leader in leaders for ino in leader.lingering} == set(inos.values())

    run(test)
