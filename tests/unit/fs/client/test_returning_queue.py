"""Tests that only a real conflict loses a queued operation whose lease was revoked."""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable

import msgspec
import pytest
import trio

from cfs.core import levels
from cfs.core.api.meta import Caller, Mutate
from cfs.core.errors import FsError
from cfs.core.meta import acl, commands, keys, lost_delegations
from cfs.fs.client.files import Files
from cfs.fs.client.programs import USER
from tests.unit.fs.client.test_fsync_journal import Log
from tests.unit.fs.client.world import World, run

ANN, BOB, EVE = 1001, 1002, 1003
FILE = stat.S_IFREG | 0o644
Change = Callable[[Files, int], Awaitable[object]]


async def clients(world: World) -> tuple[Files, Files, int]:
    """Return two clients, and Bob's open directory, which is delegated to the first."""
    a, b = await world.client("a", batch_ops=2), await world.client("b")
    await a.getattr(1)  # a reply that opens the session grants no lease
    work = (await a.mkdir(1, b"work", 0o777, uid=BOB, gid=BOB)).ino
    for name in b"old", b"spare":
        await a.mknod(work, name, FILE)
    await a.mkdir(work, b"empty", 0o755)
    await a.sync()
    return a, b, work


async def names(files: Files) -> set[bytes]:
    return {entry.name for entry in await files.list_directory("/work")}


async def create(files: Files, work: int, name: bytes = b"new", uid: int = ANN) -> None:
    await files.mknod(work, name, FILE, uid=uid, gid=uid)


async def use(files: Files, work: int, name: bytes = b"new") -> None:
    await create(files, work, name)
    await files.unlink(work, name)


async def move_and_return(files: Files, work: int) -> None:
    await files.rename(work, b"empty", work, b"away")
    await files.rename(work, b"away", work, b"empty")


async def fill(files: Files, work: int) -> None:
    await create(files, (await files.lookup(work, b"empty")).ino)


def give_eve(bits: int) -> Change:
    entries = acl.Acl(owner=7, group=7, other=7, mask=7, users=((EVE, bits),))
    return lambda f, work: f.setxattr(work, acl.ACCESS, acl.to_xattr(entries))


CHANGES: dict[str, Change] = {
    "create": create,
    "create as the owner": lambda f, work: create(f, work, uid=BOB),
    "create another": lambda f, work: create(f, work, b"note"),
    "use the name": use,
    "use another name": lambda f, work: use(f, work, b"note"),
    "rename": lambda f, work: f.rename(work, b"old", work, b"new"),
    "rename another": lambda f, work: f.rename(work, b"spare", work, b"note"),
    "unlink": lambda f, work: f.unlink(work, b"old"),
    "unlink another": lambda f, work: f.unlink(work, b"spare"),
    "rmdir": lambda f, work: f.rmdir(work, b"empty"),
    "rename the subdirectory": lambda f, work: f.rename(work, b"empty", work, b"new"),
    "move it and back": move_and_return,
    "fill it": fill,
    "close": lambda f, work: f.setattr(work, mode=0o755),
    "keep to the group": lambda f, work: f.setattr(work, mode=0o770),
    "hide": lambda f, work: f.setattr(work, mode=0o773),
    "keep the mode": lambda f, work: f.setattr(work, mode=0o777),
    "make sticky": lambda f, work: f.setattr(work, mode=0o1777),
    "chown": lambda f, work: f.setattr(work, uid=ANN),
    "chgrp": lambda f, work: f.setattr(work, gid=ANN),
    "grant": give_eve(7),
    "deny": give_eve(5),
    "touch": lambda f, work: f.setattr(work, mtime_ns=5),
    "setxattr": lambda f, work: f.setxattr(work, b"user.a", b"1"),
    "set another xattr": lambda f, work: f.setxattr(work, b"user.b", b"1"),
}
UNRELATED = [
    ("create", "create another"),
    ("create", "use another name"),
    ("create", "hide"),
    ("create", "make sticky"),
    ("create as the owner", "close"),
    ("use the name", "create another"),
    ("rename", "rename another"),
    ("rename", "touch"),
    ("unlink", "unlink another"),
    ("unlink", "chown"),
    ("rename", "chgrp"),
    ("rename", "grant"),
    ("create", "grant"),
    ("rename the subdirectory", "fill it"),
    ("touch", "create another"),
    ("hide", "create another"),
    ("hide", "hide"),
    ("hide", "keep the mode"),
    ("setxattr", "set another xattr"),
]
CONFLICTS = [
    ("create", "create"),
    ("create", "use the name"),
    ("create", "close"),
    ("rename", "use the name"),
    ("rename", "unlink"),
    ("unlink", "make sticky"),
    ("unlink", "deny"),
    ("rename", "close"),
    ("touch", "chown"),
    ("rmdir", "fill it"),
    ("rename the subdirectory", "move it and back"),
    ("close", "hide"),
    ("setxattr", "setxattr"),
]


@pytest.mark.parametrize(("queued", "rival"), UNRELATED + CONFLICTS)
def test_a_prefix_is_stored_up_to_the_first_conflict(queued: str, rival: str) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        world.cut.add("a")
        await create(a, work, b"before", BOB)
        await CHANGES[queued](a, work)
        await create(a, work, b"after", BOB)
        assert a.client.queue.length >= 3
        await CHANGES[rival](b, work)
        await b.sync()
        world.lead(2)
        world.cut.clear()
        if (queued, rival) in UNRELATED:
            await a.sync()
        else:
            with pytest.raises(FsError, match="were lost"):
                await a.sync()
        stored = await names(b)
        assert b"before" in stored
        assert (b"after" in stored) == ((queued, rival) in UNRELATED or queued == "touch")

    run(scenario, seeds=1)


async def is_stored(world: World, a: Files) -> bool:
    """Let the client return, and say whether it has stored its queue."""
    world.cut.discard(a.client.name)
    try:
        await a.sync()
    except FsError:
        return False
    return True


USERS = {
    "root": Caller(),
    "owner": Caller(BOB, BOB),
    "member": Caller(ANN, ANN, (BOB,)),
    "other": Caller(EVE, EVE),
}


@pytest.mark.parametrize(
    ("queued", "rival", "user", "is_allowed"),
    [
        ("rename", "keep to the group", "member", True),
        ("rename", "keep to the group", "other", False),
        ("create", "keep to the group", "member", True),
        ("rename", "close", "owner", True),
        ("rename", "close", "member", False),
        ("unlink", "deny", "member", True),
        ("unlink", "deny", "other", False),
        ("unlink", "make sticky", "owner", True),
        ("unlink", "make sticky", "member", False),
        ("touch", "chown", "root", True),
        ("touch", "chown", "owner", False),
        ("setxattr", "close", "owner", True),
        ("setxattr", "close", "other", False),
    ],
)
def test_a_withdrawn_permission_stops_only_its_users(
    queued: str, rival: str, user: str, *, is_allowed: bool
) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        world.cut.add("a")
        for name, change in (
            ("root", CHANGES["rename another"]),
            (user, CHANGES[queued]),  # in the same request
            ("root", lambda *place: create(*place, b"after", 0)),
        ):
            token = USER.set(USERS[name])
            await change(a, work)
            USER.reset(token)
        await CHANGES[rival](b, work)
        await b.sync()
        assert await is_stored(world, a) == is_allowed
        goes_on = is_allowed or queued == "touch"  # times are no part of the prefix
        assert {b"note", b"after"} & await names(b) == {b"note", *[b"after"] * goes_on}

    run(scenario, seeds=1)


def test_golden_bytes_of_a_requests_users() -> None:
    users = {0: Caller(5, 6, (7,)), 2: None}
    request = Mutate(shard=0, session=1, first_seq=2, acked=2, ops=(), users=users)
    fields = "000102029093000090c290808200930506910702c0"
    assert msgspec.msgpack.decode(bytes.fromhex(f"9a{fields}"), type=Mutate) == request
    assert msgspec.msgpack.encode(request).hex() == f"9b{fields}c0"  # and no `expires`


def test_the_clients_own_removals_are_no_conflict() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        world.cut.add("a")
        for _ in range(3):
            await use(a, work)
        await a.setattr(work, mode=0o700)
        await a.setattr(work, mode=0o770)
        await a.unlink(work, b"old")
        await create(b, work, b"note")
        assert await is_stored(world, a)
        assert await names(b) == {b"empty", b"note", b"spare"}

    run(scenario, seeds=1)


def test_each_loss_has_its_own_history() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        world.cut.add("a")
        await create(a, work)
        await use(b, work)
        await names(b)
        for name in b"1", b"2", b"3":
            await create(b, work, name)
        await b.sync()
        world.cut.add("b")
        await create(b, work)
        assert b.client.queue.length
        await create(await world.client("c"), work, b"note")
        assert not await is_stored(world, a)
        assert await is_stored(world, b)

    run(scenario, seeds=1)


@pytest.mark.parametrize(
    "why",
    ["too many changes", pytest.param("an older level", marks=pytest.mark.old_level), "a failback"],
)
def test_without_a_history_every_change_is_a_conflict(
    why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lost_delegations, "CHANGES_MAX", 2)

    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        world.cut.add("a")
        await create(a, work)
        for name in b"1", b"2", b"1", b"3" if why == "too many changes" else b"2":
            assert name != b"3" or world.shared.state.get(keys.lost_delegations(work))
            await use(b, work, name)
            await b.sync()
        if why == "a failback":
            await world.services[1].shard_leader(0).propose(commands.Follow(), commands.Lead())
        assert not await is_stored(world, a)

    run(scenario, seeds=1, level=levels.LOST_DELEGATIONS - 1 if "level" in why else levels.newest())


def test_a_history_ends_with_its_file() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        ino = (await a.lookup(work, b"old")).ino
        world.cut.add("a")
        await a.unlink(work, b"old")
        await b.getattr(ino)
        assert world.shared.state.get(keys.lost_delegations(ino))
        assert await is_stored(world, a)
        await trio.sleep(10)
        assert world.shared.state.get(keys.lost_delegations(ino)) is None

    run(scenario, seeds=1)


def test_a_history_ends_with_its_directory() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        empty = (await a.lookup(work, b"empty")).ino
        await a.release((await a.create_file(empty, b"new", 0o644, os.O_WRONLY))[0])
        world.cut.add("a")
        await b.getattr(empty)
        assert world.shared.state.get(keys.lost_delegations(empty))
        await b.rmdir(work, b"empty")
        assert not await is_stored(world, a)
        await trio.sleep(10)
        assert world.shared.state.get(keys.lost_delegations(empty)) is None

    run(scenario, seeds=1)


async def append(files: Files, ino: int, *lines: bytes) -> None:
    fh = await files.open(ino, os.O_WRONLY)
    for line in lines:
        await files.write(fh, (await files.getattr(ino)).size, line)
        await files.fsync(fh)
    await files.release(fh)


FILE_CHANGES: dict[str, Callable[[Files, int, int], Awaitable[object]]] = {
    "read": lambda f, _work, _ino: f.read_file("/work/old"),
    "write": lambda f, _work, ino: append(f, ino, b"!"),
    "truncate": lambda f, _work, ino: f.setattr(ino, size=1),
    "empty": lambda f, _work, ino: f.setattr(ino, size=0),
    "touch": lambda f, _work, ino: f.setattr(ino, mtime_ns=5),
    "chmod": lambda f, _work, ino: f.setattr(ino, mode=0o600),
    "keep the mode": lambda f, _work, ino: f.setattr(ino, mode=0o644),
    "keep the owner": lambda f, _work, ino: f.setattr(ino, uid=0, gid=0),
    "protect": lambda f, _work, ino: f.setattr(ino, mode=0o444),
    "share": lambda f, _work, ino: f.setattr(ino, mode=0o666),
    "setxattr": lambda f, _work, ino: f.setxattr(ino, b"user.a", b"1"),
    "link": lambda f, work, ino: f.link(ino, work, f.client.name.encode()),
    "rename": lambda f, work, _ino: f.rename(work, b"old", work, b"new"),
    "replace": lambda f, work, _ino: f.rename(work, b"spare", work, b"old"),
    "unlink": lambda f, work, _ino: f.unlink(work, b"old"),
}
FILE_UNRELATED = [
    *((queued, "read") for queued in ("rename", "replace", "unlink", "link", "chmod", "touch")),
    ("rename", "chmod"),
    ("rename", "link"),
    ("unlink", "link"),
    ("unlink", "chmod"),
    ("unlink", "setxattr"),
    ("replace", "setxattr"),
    ("replace", "share"),
    ("chmod", "setxattr"),
    ("chmod", "chmod"),
    ("replace", "keep the mode"),
    ("unlink", "keep the owner"),
    ("chmod", "keep the mode"),
]
FILE_CONFLICTS = [
    *((queued, "write") for queued in ("rename", "replace", "unlink", "chmod")),
    ("unlink", "truncate"),
    ("rename", "touch"),
    ("replace", "chmod"),
    ("chmod", "share"),
    ("chmod", "unlink"),
    ("link", "link"),
]


@pytest.mark.parametrize(("queued", "rival"), FILE_UNRELATED + FILE_CONFLICTS)
def test_a_replayed_journal_is_no_conflict_and_hides_none(queued: str, rival: str) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        ino = (await a.lookup(work, b"old")).ino
        log = Log(world, a, b, work)
        await append(a, ino, b"1", b"2", b"3")
        assert {record.number for record in log.records} == {0, 1}
        world.cut.add("a")
        for _ in range(3):  # the later requests carry versions that lack the replay too
            await a.setxattr(ino, b"user.own", b"")
        await FILE_CHANGES[queued](a, work, ino)
        await create(a, work, b"after")
        assert await b.read_file("/work/old") == b"123"
        await FILE_CHANGES[rival](b, work, ino)
        await b.sync()
        world.lead(2)
        is_unrelated = (queued, rival) in FILE_UNRELATED
        assert await is_stored(world, a) == is_unrelated
        assert (b"after" in await names(b)) == is_unrelated

    run(scenario, seeds=1)


@pytest.mark.parametrize("rival", ["chmod", "link", "write", "truncate"])
def test_only_a_change_of_its_data_conflicts_with_a_queued_commit(rival: str) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        ino = (await a.lookup(work, b"old")).ino
        fh = await a.open(ino, os.O_WRONLY)
        await a.write(fh, 0, b"from a")
        world.cut.add("a")
        await a.release(fh)
        await a.rename(work, b"spare", work, b"done")
        await FILE_CHANGES[rival](b, work, ino)
        await b.sync()
        is_unrelated = rival in {"chmod", "link"}
        assert await is_stored(world, a) == is_unrelated
        assert (await b.read_file("/work/old") == b"from a") == is_unrelated
        assert (b"done" in await names(b)) == is_unrelated

    run(scenario, seeds=1)


@pytest.mark.parametrize("queued", ["empty", "replace"])
@pytest.mark.parametrize("rival", ["link", "setxattr", "share", "protect", "chmod", "write"])
def test_a_file_is_overwritten_unless_it_was_written_or_closed(queued: str, rival: str) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        ino = (await a.lookup(work, b"old")).ino
        await a.setattr(ino, uid=ANN, gid=ANN, mode=0o664)
        await append(a, ino, b"123")
        world.cut.add("a")
        token = USER.set(USERS["other" if rival == "chmod" else "member"])
        await FILE_CHANGES[queued](a, work, ino)
        USER.reset(token)
        await create(a, work, b"after")
        await FILE_CHANGES[rival](b, work, ino)
        await b.sync()
        is_unrelated = rival in {"link", "setxattr", "share"}
        assert await is_stored(world, a) == is_unrelated
        assert (b"after" in await names(b)) == is_unrelated

    run(scenario, seeds=1)
