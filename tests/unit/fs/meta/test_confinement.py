"""Tests the parts of confinement that need many records or a particular history.

`tests.sim.isolation` sends every request with foreign identifiers.
"""

import errno
import stat

import pytest
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.snapshots import FindNames, GetChanged
from cfs.core.api.trash import ListTrash
from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER, Scope
from cfs.core.errors import FsError, Malformed, Unavailable
from cfs.core.meta import changed_inodes, commands, keys, read, usage_changes, work
from cfs.core.meta.visibility import BLOCK
from cfs.fs.meta.leases import lock_queue
from cfs.fs.meta.shard import confined_operations, full_disk, trash, xattrs
from tests.unit.fs.meta.test_service import Peer, run

FILE, DIRECTORY = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755


class Member:
    """A member with a session in shard 0."""

    def __init__(self, world, session, scope, role="client"):
        self.world, self.session, self.root = world, session, 1
        self.peer = Peer(f"member{session}")
        self.peer.scope, self.peer.role = scope, role

    async def call(self, method, request):
        return await self.world.call(self.peer, method, request)

    async def send(self, *ops, first_seq=None, chained=False):
        first = first_seq or self.world.seqs.get(self.session, 1)
        self.world.seqs[self.session] = first + len(ops)
        request = meta.Mutate(
            shard=0, session=self.session, first_seq=first, acked=first, ops=ops, chained=chained
        )
        return (await self.call("meta.mutate", request)).results

    async def create(self, name, mode=FILE, parent=0, **fields):
        """Create an inode in shard 0, where a reserved number keeps it."""
        (reserved,) = await self.send(meta.ReserveInos(count=1))
        parent, ino = parent or self.root, reserved.ino
        op = meta.Create(parent=parent, name=name, mode=mode, uid=0, gid=0, ino=ino, **fields)
        assert (await self.send(op))[0].error is None
        return ino


async def member(world, session, scope, role="client"):
    joined = Member(world, session, scope, role)
    await world.open(joined.peer, session)
    return joined


async def tenants(world):
    node, found = await member(world, 9, WHOLE_CLUSTER, "meta"), []
    for volume in (1, 2):
        found.append(await member(world, 10 + volume, Scope(volume, tenant=True)))
        found[-1].root = await node.create(b"volume%d" % volume, DIRECTORY, volume=volume)
    return found


def new_file(parent, ino):
    return meta.Create(parent=parent, name=b"%d" % ino, mode=FILE, uid=0, gid=0, ino=ino)


@pytest.mark.old_level
def test_numbers_from_before_level_7_stay_usable_in_the_default_volume_only():
    async def test(world, *_peers):
        old = await member(world, 5, DEFAULT_SCOPE)
        (early,) = await old.send(meta.ReserveInos(count=4))
        assert not read.session(world.groups[1].state, 5).reserved
        world.level = levels.newest()
        red, blue = await tenants(world)
        (late,) = await blue.send(meta.ReserveInos(count=4))
        for sender, ino in ((red, early.ino), (red, late.ino), (old, late.ino)):
            assert (await sender.send(new_file(sender.root, ino)))[0].error[1] == errno.EINVAL
        for sender, ino in ((old, early.ino), (blue, late.ino)):
            ops = new_file(sender.root, ino), meta.SetAttr(ino=ino, mode=0o600)
            assert [result.error for result in await sender.send(*ops)] == [None, None]

    run(test, level=levels.VOLUMES - 1)


def test_an_inode_that_appears_while_an_operation_waits_is_not_changed():
    async def test(world, *_peers):
        red, blue = await tenants(world)
        (reserved,) = await blue.send(meta.ReserveInos(count=1))
        freezer = world.service.shard_leader(0).freezer
        await freezer.hold(world.service.shard_leader(0), 77)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(red.send, meta.SetAttr(ino=reserved.ino, mode=0o777))
            await trio.sleep(0.1)
            command = commands.ClientOps(
                session=blue.session,
                first_seq=50,
                acked=1,
                ops=(new_file(blue.root, reserved.ino),),
            )
            await world.service.shard_leader(0).propose(command)
            freezer.thaw(77)
        assert read.attr(world.groups[1].state, reserved.ino).mode == FILE

    run(test)


def test_a_refusal_breaks_a_chain_and_is_the_reply_to_a_retry():
    async def test(world, *_peers):
        red, blue = await tenants(world)
        ops = [meta.SetAttr(ino=ino, mode=0o700) for ino in (red.root, blue.root, red.root)]
        for _ in range(2):
            results = await red.send(*ops, first_seq=10, chained=True)
            assert [r.error and r.error[1] for r in results] == [None, errno.ENOENT, errno.EIO]

    run(test)


def test_a_huge_sequence_number_neither_stalls_nor_stops_the_shard():
    async def test(world, *_peers):
        client = await member(world, 5, DEFAULT_SCOPE)
        await client.send(meta.Release(inos=()))
        await client.send(meta.Release(inos=()), first_seq=1 << 60)
        assert read.answer(world.groups[1].state, 5, 1) is None
        with pytest.raises(Malformed):
            await client.send(*[meta.Release(inos=())] * 2, first_seq=(1 << 64) - 1)

    run(test)


def test_a_reused_number_does_not_make_the_leader_act_on_the_stored_reply():
    async def test(world, *_peers):
        red, _ = await tenants(world)
        ino = await red.create(b"file")
        orphan = meta.MakeOrphan(parent=red.root, mode=FILE, uid=0, gid=0)
        create = meta.Create(parent=red.root, name=b"new", mode=FILE, uid=0, gid=0, lease=1)
        await red.send(meta.Release(inos=()), meta.SetAttr(ino=ino), first_seq=10)
        for op in (orphan, create):
            await red.send(op, op, first_seq=10)
            assert not world.service.shard_leader(0).orphans

    run(test)


def test_the_layout_of_a_link_or_directory_is_not_taken_for_damage():
    async def test(world, *_peers):
        red, _ = await tenants(world)
        for ino in (await red.create(b"link", stat.S_IFLNK | 0o777, target=b"far"), red.root):
            request = meta.Layout(shard=0, session=0, ino=ino, offset=0, length=9)
            assert (await red.call("meta.layout", request)).extents == ()

    run(test)


def test_sparse_files_cannot_overflow_the_stored_usage(monkeypatch):
    monkeypatch.setattr(usage_changes, "USAGE_BYTES_MAX", 40 << 40)

    async def test(world, *_peers):
        red, _ = await tenants(world)
        ops = [meta.SetAttr(ino=await red.create(b"%d" % n), size=16 << 40) for n in range(3)]
        assert [r.error and r.error[1] for r in await red.send(*ops)] == [None, None, errno.EDQUOT]

    run(test)


def test_reservations_of_quota_cannot_overflow_it_either():
    async def test(world, *_peers):
        red, _ = await tenants(world)
        for number in range(200):
            ino = await red.create(b"%d" % number, lease=meta.Lease.WRITE)
            (result,) = await red.send(meta.Charge(ino=ino, size=1, want=(1 << 63) - 1))
        assert result.error[1] == errno.EDQUOT

    run(test)


def test_an_entry_does_only_so_much_work_for_a_volume(monkeypatch):
    monkeypatch.setattr(work, "SHARED_MAX", 100)
    monkeypatch.setattr(work, "ALONE_MAX", 400)

    async def test(world, *_peers):
        red, _ = await tenants(world)
        ino = await red.create(b"file", lease=meta.Lease.WRITE)
        byte = {
            "length": 1,
            "raw": 1,
            "chunk_id": bytes(32),
            "inline": b"x",
            "key_version": 1 << 16,
        }
        extents = [meta.Extent(offset=n, kind=meta.ExtentKind.INLINE, **byte) for n in range(900)]
        commits = [meta.Commit(ino=ino, extents=tuple(extents[n : n + 300])) for n in (0, 300, 600)]
        for done in (1, 2, 3):
            request = meta.Mutate(shard=0, session=red.session, first_seq=9, acked=9, ops=commits)
            results = (await red.call("meta.mutate", request)).results
            assert [result.error is None for result in results].count(True) == done
        holes = [
            meta.Commit(ino=ino, extents=(meta.Extent(offset=0, length=n),)) for n in (900, 450)
        ]
        assert (await red.send(holes[0], first_seq=20))[0].error[1] == errno.E2BIG
        assert (await red.send(holes[1]))[0].attrs[0].allocated == 450

    run(test)


def test_searches_of_snapshots_find_all_of_a_volume_and_name_nothing_else(monkeypatch):
    monkeypatch.setattr(changed_inodes, "INODES_MAX", 4 * BLOCK)

    async def test(world, *_peers):
        red, blue = await tenants(world)
        own, foreign = set(), set()
        for number in range(300):
            owner, inos = (red, own) if number % 60 == 7 else (blue, foreign)
            directory = await owner.create(b"%d" % number, DIRECTORY)
            inos |= {directory, await owner.create(b"file", parent=directory)}
        await world.service.shard_leader(0).propose(commands.TakeSnapshot(epoch=1))
        for owner, inos in ((red, own), (blue, foreign)):
            for ino in inos:
                await owner.send(meta.SetAttr(ino=ino, mode=0o700))

        first = await red.call("meta.changed", GetChanged(shard=0, base=1, later=0))
        assert first.after % BLOCK == BLOCK - 1
        rest = await red.call(
            "meta.changed", GetChanged(shard=0, base=1, later=0, after=first.after)
        )
        assert {*first.directories, *first.files, *rest.directories, *rest.files} == own

        found, before, inos = set(), b"e", frozenset(own | foreign)
        while before:
            request = FindNames(shard=0, snapshot=1, inos=inos, before=before, limit=1)
            reply = await red.call("meta.names", request)
            found |= {ino for ino, _, _ in reply.entries}
            before = reply.before
            if before and (directory := keys.number_at(before, 1)) not in {*own, red.root}:
                assert before == keys.entries_range(directory - directory % BLOCK)[0]
        assert found == own

    run(test)


@pytest.mark.parametrize("newest_first", [False, True])
def test_the_trash_is_listed_past_any_number_of_foreign_entries(monkeypatch, newest_first):
    monkeypatch.setattr(trash, "SKIPPED_MAX", 4)

    async def test(world, *_peers):
        red, blue = await tenants(world)
        await world.service.shard_leader(0).propose(commands.SetTrash(keep_s=3600))
        own = []
        for number in range(40):
            owner = red if number in (0, 1, 17, 30) else blue
            ino = await owner.create(b"file")
            own += [ino] * (owner is red)
            await owner.send(meta.Unlink(parent=owner.root, name=b"file"))
        listed, stamp, ino, end = [], 0, 0, False
        while not end:
            request = ListTrash(shard=0, stamp=stamp, ino=ino, limit=1, newest_first=newest_first)
            reply = await red.call("meta.trash", request)
            stamp, ino, end = reply.stamp, 0, reply.end
            for entry in reply.entries:
                listed.append(ino := entry.attr.ino)
                stamp = entry.stamp
        assert listed == sorted(own, reverse=newest_first)

    run(test)


@pytest.mark.parametrize("foreign", [3, 200])
def test_the_range_without_xattrs_does_not_end_at_a_foreign_inode(monkeypatch, foreign):
    monkeypatch.setattr(xattrs, "SKIPPED_MAX", 4)

    async def test(world, *_peers):
        red, blue = await tenants(world)
        first = await red.create(b"first")
        for number, owner in enumerate([*[blue] * foreign, red]):
            last = await owner.create(b"%d" % number)
            await owner.send(meta.SetXattr(ino=last, name=b"user.a", value=b""))
        reply = await red.call("meta.listxattr", meta.ListXattr(shard=0, session=0, ino=first))
        assert reply.bare == (0, last - 1 if foreign == 3 else first)

    run(test)


def test_a_volume_has_only_a_share_of_what_the_shard_offers_to_all(monkeypatch):
    monkeypatch.setattr(lock_queue, "TENANT_WAITERS_MAX", 2)
    monkeypatch.setattr(full_disk, "TENANT_RESERVE_BYTES", 5000)

    async def test(world, *_peers):
        red, blue = await tenants(world)

        async def wait(tenant, ticket):
            fields = {"ino": tenant.root, "owner": ticket, "kind": meta.LockKind.READ}
            request = meta.LockWait(shard=0, session=tenant.session, ticket=ticket, **fields)
            return await tenant.call("meta.lockwait", request)

        for tenant, ticket in ((red, 1), (red, 2), (blue, 1)):
            await wait(tenant, ticket)
        with pytest.raises(FsError, match="requests of the volume"):
            await wait(red, 3)

        began = trio.current_time()
        await red.send(*[meta.ReserveInos(count=confined_operations.NUMBERS_PER_S)] * 7)
        assert 1.9 < trio.current_time() - began < 2.1

        world.service._mutations._is_full = lambda _group: True
        large = {"name": b"user.a", "value": bytes(3000), "time_ns": 1}
        for tenant in (red, blue):
            await tenant.send(meta.SetXattr(ino=tenant.root, **large), chained=True)
        with pytest.raises(Unavailable, match="full"):
            await red.send(meta.SetXattr(ino=red.root, **large), chained=True)
        assert (await red.send(meta.RemoveXattr(ino=red.root, name=b"user.a")))[0].error is None

    run(test)
