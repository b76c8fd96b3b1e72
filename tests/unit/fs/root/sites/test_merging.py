"""Failback merges independent changes, saves conflicts and keeps the promoted site's work."""

from __future__ import annotations

import errno
import json
import os
import random
import stat
from contextlib import suppress
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from cfs.core.api.locking import JOB_OWNER, OFFSET_MAX, LockKind
from cfs.core.api.protection import Protection
from cfs.core.errors import FsError, Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.core.meta import acl
from cfs.fs.client.annexes import S3_METADATA_XATTR
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import identity
from cfs.fs.root.sites import copying, install, merging
from cfs.fs.root.sites.differences import ANNEX_PART, Tree
from cfs.fs.root.sites.merge_plan import Options
from cfs.fs.root.sites.set_aside import SetAside, UnmergedChange
from tests.system.cluster import full
from tests.unit.fs.root.sites.diverged import (
    CHANGES,
    MARK,
    SNAPSHOTS,
    Edits,
    Interrupted,
    RandomWorkload,
    Sites,
    bytes_of,
    contents,
    edit,
    with_sites,
)
from tests.unit.seeds import rare

pytestmark = pytest.mark.slow

ASIDE = f"/.cfs-failback/{MARK}/tree"
ANN, BOB = 1001, 1002


def files(*paths: str) -> Edits:
    return dict.fromkeys(paths, "common")


def after(tree: Edits, *edits: Edits) -> Edits:
    for edit_set in edits:
        tree = tree | edit_set
    return {path: text for path, text in tree.items() if text is not None}


MIXING: dict[str, tuple[Edits, Edits, Edits]] = {
    "a write-ahead log in the root directory": (
        files("/app.db", "/app.db-wal"),
        {"/app.db-wal": "a"},
        {"/app.db": "b", "/app.db-wal": None},
    ),
    "a hot journal": (files("/db"), {"/db-journal": "a"}, {"/db": "b"}),
    "a git work tree": (
        files("/r/.git/index", "/r/src/x", "/r/doc/y"),
        {"/r/src/x": "a"},
        {"/r/doc/y": "b"},
    ),
    "a bare repository that was repacked": (
        files("/r/HEAD", "/r/objects/aa/1", "/r/refs/heads/main"),
        {"/r/objects/aa/1": None, "/r/objects/pack/p": "a"},
        {"/r/refs/heads/topic": "b"},
    ),
    "PostgreSQL in the root directory": (
        files("/PG_VERSION", "/base/1/2", "/pg_xact/0"),
        {"/base/1/2": "a"},
        {"/pg_xact/0": "b"},
    ),
    "a Delta table": (
        files("/t/_delta_log/0.json", "/t/day=1/p"),
        {"/t/day=1/p": None},
        {"/t/_delta_log/1.json": "b"},
    ),
    "an unknown program": (
        files("/x/y/data/1", "/x/y/index/1"),
        {"/x/y/data/2": "a"},
        {"/x/y/index/1": "b"},
    ),
    "an unknown program in the root directory": (
        files("/catalog", "/first"),
        {"/catalog": "a", "/first": None, "/000002.log": "a"},
        {"/catalog": "b"},
    ),
    "a program that both sites began": ({}, {"/new/one": "a"}, {"/new/two": "b"}),
    "a file that one site removed": (files("/f"), {"/f": "a"}, {"/f": None}),
}
"""Failback merge test cases: (initial files, former primary's changes, new primary's changes)."""


@pytest.mark.parametrize("case", MIXING)
def test_changes_that_could_mix_are_set_aside_and_can_be_applied(case: str) -> None:
    common, at_a, at_b = MIXING[case]

    async def scenario(sites: Sites) -> None:
        await sites.diverge(common)
        await edit(sites.b, at_b)
        await trio.sleep(60)  # the later change does not win
        await edit(sites.a, at_a)
        listed = await sites.merge()
        assert await contents(sites.b) == after(common, at_b)
        assert set(listed) == {path.encode() for path in at_a}
        for path, text in at_a.items():
            beside = (await sites.b.read_file(listed[path.encode()].beside)).decode()
            assert beside == text if text else "removed" in beside
        for name, edits in ((SNAPSHOTS.old_primary, at_a), (SNAPSHOTS.promoted, at_b)):
            assert await contents(sites.b, f"/.snapshots/{name}") == after(common, edits)
        assert await sites.apply(b"", whole=True) == set(listed)
        assert await contents(sites.b) == after(common, at_a)

    with_sites(scenario)


@pytest.mark.parametrize(
    ("top", "owners", "more", "options", "merged"),
    [
        ("", (0, 0), {}, Options(), True),
        ("/home", (0, 0), {}, Options(), True),
        ("/srv/people", (ANN, BOB), {}, Options(), True),
        ("/projects", (0, 0), {}, Options(independent=frozenset({b"/projects"})), True),
        ("/projects", (0, 0), {}, Options(), False),
        ("/srv/shop", (33, 999), {}, Options(), False),
        ("/table", (ANN, BOB), {"/table/manifest": "b"}, Options(), False),
        ("/home", (ANN, BOB), {"/home/.git/HEAD": "b"}, Options(), False),
        ("", (ANN, BOB), {}, Options(merge=False), False),
    ],
)
def test_sibling_directories_merge_only_with_evidence_that_they_are_unrelated(
    top: str, owners: tuple[int, int], more: Edits, options: Options, *, merged: bool
) -> None:
    common = files(f"{top}/one/old", f"{top}/one/kept", f"{top}/two/kept")
    at_a: Edits = {f"{top}/one/old": None, f"{top}/one/kept": "a", f"{top}/one/sub/new": "a"}
    at_b: Edits = {f"{top}/two/kept": "b", **more}

    async def scenario(sites: Sites) -> None:
        await edit(sites.first, common)
        for name, uid in zip(("one", "two"), owners, strict=True):
            await sites.first.setattr((await sites.first.walk(f"{top}/{name}")).ino, uid=uid)
        await sites.diverge()
        await edit(sites.a, at_a)
        await edit(sites.b, at_b)
        plan = await sites.merging(sites.b).plan(options)
        assert [not unit.reason for unit in plan.units] == [merged]
        assert len(await sites.merge(options)) == (0 if merged else len(at_a))
        assert await contents(sites.b) == after(common, at_b, at_a if merged else {})

    with_sites(scenario)


def test_renames_and_links_tie_directories_together() -> None:
    common = files("/f", "/d/old", "/data/x", "/logs/1", "/from/moved", "/to/other")

    async def scenario(sites: Sites) -> None:
        await edit(sites.first, common)
        await sites.first.symlink((await sites.first.walk("/data")).ino, b"log", b"/mnt/cfs/logs")
        await sites.diverge()
        a, b = sites.a, sites.b
        moved = (await a.walk("/from/moved")).ino
        await a.rename(1, b"f", 1, b"g")
        await a.rename(1, b"d", 1, b"e")
        await a.rename((await a.walk("/from")).ino, b"moved", (await a.walk("/to")).ino, b"moved")
        await edit(a, {"/logs/2": "a"})
        at_b: Edits = {"/f": "b", "/d/new": "b", "/data/x": "b"}
        await edit(b, at_b)
        listed = await sites.merge()
        assert set(listed) == {b"/f", b"/g", b"/d", b"/e/old", b"/logs/2"}
        assert await contents(b) == after(common, at_b, {"/from/moved": None}, files("/to/moved"))
        assert (await b.walk("/to/moved")).ino == moved
        assert await sites.merge() == listed

    with_sites(scenario)


@pytest.mark.parametrize("merge", [True, False])
def test_copies_keep_permissions_holes_and_links_and_equal_files_are_no_conflict(
    *, merge: bool
) -> None:
    inherited = acl.Acl(owner=7, group=5, other=0, mask=7, users=((BOB, 7),))

    async def scenario(sites: Sites) -> None:
        directory = await sites.first.mkdir(1, b"d", 0o750, uid=ANN)
        await sites.first.setxattr(directory.ino, acl.DEFAULT, acl.to_xattr(inherited))
        await sites.diverge()
        a, b = sites.a, sites.b
        created = await a.write_file("/d/f", b"head")
        handle = await a.open(created.ino, os.O_WRONLY)
        await a.write(handle, 32 << 20, b"middle")
        await a.release(handle)
        await a.removexattr(created.ino, acl.ACCESS)
        await a.setxattr(created.ino, b"user.colour", b"blue")
        await a.setattr(created.ino, size=64 << 20, uid=ANN, gid=BOB)
        await a.setattr(created.ino, mode=0o4750)
        await a.link(created.ino, directory.ino, b"again")
        await edit(a, {"/same": "equal"})
        await trio.sleep(5)
        await edit(b, {"/same": "equal"})
        listed = await sites.merge(Options(merge=merge))
        assert set(listed) == (set() if merge else {b"/d/f", b"/d/again"})
        top = "" if merge else ASIDE
        for path in ("/d", "/d/f"):
            original, copy = await a.walk(path), await b.walk(top + path)
            assert await Tree(b).permissions(copy) == await Tree(a).permissions(original)
        assert (copy.size, copy.mtime_ns, copy.nlink) == (64 << 20, original.mtime_ns, 2)
        assert copy.allocated < 1 << 20
        assert (await b.walk(f"{top}/d/again")).ino == copy.ino
        assert await b.read_file(f"{top}/d/f") == await a.read_file("/d/f")

    with_sites(scenario)


@pytest.mark.parametrize("mode", [0o700, 0o755])
def test_a_private_file_is_not_applied_in_a_strangers_directory(mode: int) -> None:
    async def scenario(sites: Sites) -> None:
        ino = (await sites.first.make_directories("/d")).ino
        await sites.first.setattr(ino, uid=1001, mode=mode)
        await sites.diverge()
        await edit(sites.a, {"/d/secret": "a"})
        await sites.b.rmdir(ROOT_INO, b"d")
        await sites.b.mkdir(ROOT_INO, b"d", 0o755, uid=1002)
        await sites.merge()
        with suppress(Refused):
            await sites.apply(b"/d/secret")
        assert await contents(sites.b) == ({} if mode == 0o700 else {"/d/secret": "a"})

    with_sites(scenario)


def test_a_database_is_applied_together_with_its_log_and_nothing_else() -> None:
    async def scenario(sites: Sites) -> None:
        await sites.diverge(files("/d/app.db", "/d/other"))
        await edit(sites.a, {"/d/app.db-wal": "a"})
        await edit(sites.b, {"/d/app.db": "b", "/d/app.db-shm": "b", "/d/other": "b"})
        await sites.merge()
        assert await contents(sites.b, ASIDE) == {"/d/app.db": "common", "/d/app.db-wal": "a"}
        holder = await sites.right.client("program")
        ino = (await holder.walk("/d/app.db")).ino
        await holder.setlk(ino, 7, 0, 0, 0, 1, wait=False)
        with pytest.raises(Refused, match=r"holds a lock on /d/app\.db"):
            await sites.apply(b"/d/app.db-wal")
        await holder.setlk(ino, 7, 0, 0, 2, 1, wait=False)
        await sites.apply(b"/d/app.db-wal")
        assert await contents(sites.b) == {
            "/d/app.db": "common",
            "/d/app.db-wal": "a",
            "/d/other": "b",
        }

    with_sites(scenario)


def test_unchanged_parts_of_a_large_tree_are_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merging, "COPIED_ENTRIES_MAX", 3)
    common = files("/quiet/deep/f", "/d/changed", "/d/sub/f", "/r/.git/HEAD", "/r/x")

    async def scenario(sites: Sites) -> None:
        await sites.diverge(common)
        at_a: Edits = {"/d/changed": "a", "/r/x": "a"}
        await edit(sites.a, at_a)
        await edit(sites.b, {"/d/sub/f": "b", "/r/.git/HEAD": "b"})
        await sites.merge()
        kept = f"/.snapshots/{SNAPSHOTS.old_primary}"
        assert stat.S_ISLNK((await sites.b.walk(f"{kept}/quiet", follow=False)).mode)
        assert await contents(sites.b, ASIDE) == after(at_a, files("/r/.git/HEAD"))
        await sites.apply(b"/d", whole=True)
        await sites.apply(b"/r/x")
        assert await contents(sites.b) == after(common, at_a)

    with_sites(scenario)


class Meddling:
    """A file system client wrapper that runs a callback before its nth change, to force races."""

    def __init__(self, real: Files, at: int, act: Any) -> None:
        self._real, self.left, self._act = real, at, act

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._real, name)
        if name not in CHANGES:
            return method

        async def call(*args: Any, **more: Any) -> Any:
            self.left -= 1
            if not self.left:
                await self._act()
            return await method(*args, **more)

        return call


COMMON = files("/d/one", "/d/two", "/d/gone/f", "/d/quiet")
AT_A: Edits = {"/d/one": "a", "/d/two": "a", "/d/gone/f": None, "/d/new/f": "a"}


@pytest.mark.parametrize("event", ["/d/two", "crash and /d/quiet", *rare("crash", "/d/quiet")])
def test_a_directory_is_merged_atomically_despite_crashes_and_concurrent_writes(event: str) -> None:
    written = event.removeprefix("crash").removeprefix(" and ")
    at_b: Edits = {written: "b"} if written else {}
    outcomes: list[bool | None] = []
    stride = full(1, 3)

    async def scenario(sites: Sites) -> None:
        await sites.diverge(COMMON)
        await edit(sites.a, AT_A)
        seen: list[Edits] = []

        async def act() -> None:
            seen.append(await contents(sites.b))
            await edit(sites.b, at_b)
            if event.startswith("crash"):
                raise Unavailable("the leader is gone")

        here = Meddling(sites.b, stride * len(outcomes) + 1, act)
        try:
            listed = await sites.merge(here=here)
        except Unavailable:
            listed = await sites.merge()
        assert await contents(sites.b) == after(
            COMMON, {} if listed else AT_A, at_b if seen else {}
        )
        if seen and written and seen[0].get(written) == "common" and seen[0]["/d/one"] == "common":
            assert listed
        for path in listed:
            assert await sites.b.read_file(listed[path].beside)
        outcomes.append(bool(listed) if seen else None)

    while None not in outcomes:
        assert len(outcomes) < 500
        with_sites(scenario)
    assert set(outcomes) == ({None, False, True} if written else {None, False})


def test_a_change_that_the_file_system_refuses_sets_its_directory_aside() -> None:
    async def scenario(sites: Sites) -> None:
        await sites.diverge(COMMON)
        await edit(sites.a, {**AT_A, "/other/f": "a"})
        b, directory = sites.b, (await sites.b.walk("/d")).ino
        rename = b.rename

        async def refusing(parent: int, name: bytes, to: int, new: bytes, flags: int = 0) -> None:
            if (to, new) == (directory, b"two"):
                raise FsError(errno.EPERM, "the file is immutable")
            await rename(parent, name, to, new, flags)

        b.rename = refusing  # type: ignore[assignment]
        listed = await sites.merge()
        assert set(listed) == {path.encode() for path in AT_A}
        assert "immutable" in listed[b"/d/one"].reason
        assert await contents(b) == after(COMMON, {"/other/f": "a"})

    with_sites(scenario)


def test_protected_files_are_not_replaced_and_merged_files_stay_protected() -> None:
    common = files("/fixed/sub/f", "/log/f", "/late/f")

    async def scenario(sites: Sites) -> None:
        await edit(sites.first, common)
        await protect(sites.first, "/fixed/sub/f", immutable=True)
        await protect(sites.first, "/log", append_only=True)
        await sites.diverge()
        a, b = sites.a, sites.b
        await protect(a, "/fixed/sub/f", immutable=False)
        await protect(b, "/late/f", immutable=True)
        await edit(a, {"/fixed/sub/f": None, "/log/g": "a", "/late/f": "a", "/new/f": "a"})
        await a.rmdir((await a.walk("/fixed")).ino, b"sub")
        await protect(a, "/new/f", immutable=True)
        assert set(await sites.merge()) == {b"/fixed/sub", b"/log/g", b"/late/f"}
        assert await contents(b) == after(common, {"/new/f": "a"})
        merged = await b.walk("/new/f")
        assert (merged.protection, merged.nlink) == (Protection(immutable=True), 1)

    async def protect(client: Files, path: str, **flags: Any) -> None:
        await client.retention.set_flags((await client.walk(path)).ino, **flags)

    with_sites(scenario)


@pytest.mark.parametrize("merge", [True, False])
@pytest.mark.parametrize("copied", [0, 100])
def test_the_state_of_s3_gateways_comes_with_its_directory(
    monkeypatch: pytest.MonkeyPatch, copied: int, *, merge: bool
) -> None:
    monkeypatch.setattr(merging, "COPIED_ENTRIES_MAX", copied)

    async def add_version(client: Files, path: str) -> None:
        client.annexes.privileged = True
        annex = await client.annexes.make((await client.make_directories(path)).ino)
        await client.create(annex.ino, b"version", stat.S_IFREG | 0o600)

    async def scenario(sites: Sites) -> None:
        await edit(sites.first, files("/bucket/old/f"))
        await add_version(sites.first, "/bucket/old")
        await sites.diverge()
        a, b = sites.a, sites.b
        await add_version(a, "/bucket")
        await add_version(a, "/bucket/new")
        await edit(a, {"/bucket/old/f": "a"})
        attr = await a.walk("/bucket/old/f")
        notes = {"ino": attr.ino, "version": attr.data_version}
        await a.setxattr(attr.ino, S3_METADATA_XATTR, json.dumps(notes).encode())
        await a.sync()
        listed = await sites.merge(Options(merge=merge))
        assert len(listed) == (0 if merge else 4)
        for entry in listed.values():
            assert await b.read_file(entry.beside)
        if not merge:
            await sites.apply(b"/bucket", whole=True)
        for path in (b"/bucket", b"/bucket/old", b"/bucket/new"):
            assert await Tree(b).find(path + b"/" + ANNEX_PART + b"/version")
        attr = await b.walk("/bucket/old/f")
        notes = json.loads(await b.getxattr(attr.ino, S3_METADATA_XATTR))
        assert (identity(notes["ino"]), notes["version"]) == (identity(attr.ino), attr.data_version)

    with_sites(scenario)


@pytest.mark.parametrize("seed", range(40))
def test_random_changes_at_both_sites_lose_no_data(seed: int) -> None:
    rng = random.Random(seed)
    at_a, at_b, busy = ((12, 0, 0.0), (0, 12, 0.0), (12, 12, 0.0), (12, 12, 0.05))[seed % 4]
    fails = rng.choice((0.0, 0.01))

    async def scenario(sites: Sites) -> None:
        first = RandomWorkload(sites.first, "first", rng)
        for _ in range(25):
            await first.act()
        await sites.diverge()
        a, b = RandomWorkload(sites.a, "a", rng), RandomWorkload(sites.b, "b", rng)
        then = await b.whole()
        for people, count in ((a, at_a), (b, at_b)):
            for _ in range(count):
                await trio.sleep(0.1)
                await people.act()
            await people.files.sync()
        there, before = await a.whole(), await b.whole()
        here = Interrupted(b, rng, busy, fails)
        for _ in range(300):
            with suppress(Unavailable):
                conflicts = await sites.merge(here=here)
                break
        merged = await b.whole()
        if not at_b:
            assert merged == there
            assert not conflicts
        if not at_a:
            assert merged == before
            assert not conflicts
        if not busy:
            changed = {path for path in before | then if before.get(path) != then.get(path)}
            assert {path: merged.get(path) for path in changed} == {
                path: before.get(path) for path in changed
            }
        assert bytes_of(before) - bytes_of(then) <= bytes_of(merged) | b.held
        aside = {await b.files.read_file(entry.beside) for entry in conflicts.values()}
        assert bytes_of(there) - bytes_of(then) <= bytes_of(merged) | b.held | aside
        kept = await b.files.walk(f"/.snapshots/{SNAPSHOTS.old_primary}")
        assert await b.whole(kept.ino) == there
        if not busy:
            assert await sites.merge() == conflicts
            assert await b.whole() == merged

    with_sites(scenario)


@pytest.mark.parametrize("flock", [False, True])
@pytest.mark.parametrize("locked", ["/d/x", "/d/z"])
def test_a_lock_is_noticed_among_more_files_than_failback_locks(
    locked: str, monkeypatch: pytest.MonkeyPatch, *, flock: bool
) -> None:
    monkeypatch.setattr(install, "LOCKS_MAX", 2)
    common = files("/d/x", "/d/y", "/d/z")

    async def scenario(sites: Sites) -> None:
        await sites.diverge(common)
        await edit(sites.a, dict.fromkeys(common, "a"))
        holder = await sites.right.client("program")
        ino = (await holder.walk(locked)).ino
        await holder.setlk(ino, 7, 0, OFFSET_MAX, LockKind.READ, 1, wait=False, flock=flock)
        assert len(await sites.merge()) == 3
        assert await contents(sites.b) == common
        await holder.setlk(ino, 7, 0, OFFSET_MAX, LockKind.NONE, 1, wait=False, flock=flock)
        await sites.apply(b"/d")
        assert await contents(sites.b) == dict.fromkeys(common, "a")

    with_sites(scenario)


@pytest.mark.parametrize(
    ("volume", "bytes_max", "is_merged"), [(1, 16, False), (1, 4096, True), (0, 16, True)]
)
def test_no_journal_is_written_that_a_recovery_would_ignore(
    monkeypatch: pytest.MonkeyPatch, volume: int, bytes_max: int, *, is_merged: bool
) -> None:
    monkeypatch.setattr(copying, "RECORD_BYTES_MAX", bytes_max)

    async def scenario(sites: Sites) -> None:
        await sites.diverge(files("/d/f"))
        await edit(sites.a, {"/d/f": "a"})
        await sites.take(SNAPSHOTS.promoted, ROOT_INO)  # a merge creates its directory afterwards
        journals, getattr_ = await SetAside(sites.b, MARK).directory(b"work"), sites.b.getattr

        async def in_volume(ino: int) -> Any:
            return replace(await getattr_(ino), volume=volume if ino == journals else 0)

        monkeypatch.setattr(sites.b, "getattr", in_volume)
        conflicts = await sites.merge()
        assert await sites.b.read_file("/d/f") == (b"a" if is_merged else b"common")
        assert ["too many" in c.reason for c in conflicts.values()] == ([] if is_merged else [True])

    with_sites(scenario)


async def restore_earlier_failback(files: Files, text: str, *, is_listed: bool = True) -> None:
    """Create the directory that a backup of an earlier failback with the same name contains."""
    aside, beside = SetAside(files, MARK), f"{ASIDE}/both/f"
    await aside.directory(b"tree")
    await edit(files, {beside: text})
    if is_listed:
        entry = UnmergedChange(path=b"/both/f", change="added", reason="", beside=beside.encode())
        await aside.write_index([entry])
    await files.sync()


@pytest.mark.parametrize("case", ["listed", "unfinished", "twice", "after an interruption"])
def test_the_restored_directory_of_an_earlier_failback_is_not_taken_for_this_one(case: str) -> None:
    async def scenario(sites: Sites) -> None:
        if case == "twice":
            await restore_earlier_failback(sites.first, "earlier")
            await SetAside(sites.first, MARK).rename_as_earlier()
        if case != "after an interruption":
            await restore_earlier_failback(sites.first, "earlier", is_listed=case != "unfinished")
        await sites.diverge(files("/both/f"))
        await edit(sites.a, {"/both/f": "a", "/only/a": "a"})
        await edit(sites.b, {"/both/f": "b"})
        if case == "after an interruption":
            await sites.take(SNAPSHOTS.promoted, ROOT_INO)
            await restore_earlier_failback(sites.b, "earlier")
        for _ in range(2):  # the second run finds its own directory, and leaves it in place
            assert list(await sites.merge()) == [b"/both/f"]
            assert await contents(sites.b) == {"/both/f": "b", "/only/a": "a"}
            *earlier, own = await SetAside.all(sites.b)
            assert (own.mark, len(earlier)) == (MARK, 2 if case == "twice" else 1)
        for aside in earlier:
            assert await sites.b.read_file(aside.path + b"/tree/both/f") == b"earlier"
            entries = await aside.entries()
            assert len(entries) == (case != "unfinished")
            await aside.close(entries)
            assert not await aside.entries()
        assert await sites.b.read_file(f"{ASIDE}/both/f") == b"a"

    with_sites(scenario)


def test_the_locks_of_an_interrupted_failback_set_nothing_aside() -> None:
    common = files("/d/x", "/d/y")

    async def scenario(sites: Sites) -> None:
        await sites.diverge(common)
        await edit(sites.a, dict.fromkeys(common, "a"))
        earlier = await sites.right.client("earlier", serves_programs=False)
        ino = (await earlier.walk("/d/x")).ino
        await earlier.setlk(ino, JOB_OWNER, 0, OFFSET_MAX, LockKind.WRITE, 0, wait=False)
        sites.right.cut.add("earlier")
        assert not await sites.merge()
        assert await contents(sites.b) == dict.fromkeys(common, "a")

    with_sites(scenario)


def test_a_failback_that_loses_a_lock_in_a_stall_replaces_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    common, swap = files("/d/x"), install.Installer._swap

    async def scenario(sites: Sites) -> None:
        await sites.diverge(common)
        await edit(sites.a, dict.fromkeys(common, "a"))
        program = await sites.right.client("program")
        ino = (await program.walk("/d/x")).ino

        async def swap_after_a_stall(*arguments: Any) -> None:
            sites.right.cut.add("b")
            await program.setlk(ino, 7, 0, OFFSET_MAX, LockKind.WRITE, 1, wait=True)
            sites.right.cut.clear()
            await swap(*arguments)

        monkeypatch.setattr(install.Installer, "_swap", swap_after_a_stall)
        assert len(await sites.merge()) == 1
        assert (await program.walk("/d/x")).ino == ino

    with_sites(scenario)
