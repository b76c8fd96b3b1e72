"""No backup is deleted, and none is built upon, unless the destination has what it should."""

import threading

import pytest
import trio

from cfs.core.api.backup import Expected, Target
from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.fs.backup import manifest, marks, store
from cfs.fs.backup.prune import Doubt, prune
from cfs.fs.backup.verify import Verifier
from cfs.fs.root.backups import verifying
from cfs.fs.root.backups.catalog import Destination, Schedule
from cfs.fs.root.backups.checks import Checked
from tests.unit.fs.backup.rig import KEYRING, MemoryObjects, Rig, in_trio

LAST = {"last": 1}


async def independent_backups(count):
    rig = Rig()
    for _ in range(count):
        rig.write(rig.create())
        await rig.back_up(full=True)
    return rig


def object_of(rig, folder, number):
    """Return the name of the largest object that a backup has written to a folder."""
    rows = rig.objects.list_all(folder)
    own = [row for row in rows if store.backup_of(store.id_of(row.name)) == number]
    return max(own, key=lambda row: row.size).name


async def verify(rig, expected=None, *, read_data=True):
    """Verify every backup, and return the numbers of the damaged and lost ones."""
    verifier = Verifier(rig.store, KEYRING, read_data=read_data)
    numbers = [number async for number in verifier.verify(list, expected or Expected())]
    return set(verifier.report(Target("memory"), numbers).findings)


async def assert_doubt(rig, numbers, **options):
    before = dict(rig.objects.data)
    with pytest.raises(Doubt) as doubt:
        await prune(rig.store, KEYRING, LAST, **options)
    assert set(doubt.value.findings) == numbers
    assert rig.objects.data == before


@pytest.mark.parametrize("folder", ["packs", "trees"])
@pytest.mark.parametrize("fault", ["missing", "short", "flipped"])
@in_trio
async def test_damage_keeps_the_older_backup_and_is_not_built_upon(folder, fault):
    rig = await independent_backups(2)
    name = object_of(rig, folder, 2)
    data = rig.objects.data.pop(name)
    if fault != "missing":
        rig.objects.data[name] = data[:-1] + bytes([data[-1] ^ 1]) * (fault == "flipped")
    if fault == "flipped":  # only reading it shows that, and no cluster is told
        assert await verify(rig) == await verify(rig, read_data=False) == {2}
    await assert_doubt(rig, {2})
    await rig.back_up()
    assert rig.damaged.keys() == {2}
    assert await verify(rig) == {2}
    assert (await prune(rig.store, KEYRING, LAST, expected=rig.knowledge())).removed == [1, 2]
    assert not any(name.endswith(marks.DAMAGED) for name in rig.objects.data)
    await rig.assert_intact()


@in_trio
async def test_a_repaired_object_is_trusted_again_after_it_was_read():
    rig = await independent_backups(2)
    name = object_of(rig, "packs", 2)
    data, rig.objects.data[name] = rig.objects.data[name], bytes(len(rig.objects.data[name]))
    assert await verify(rig) == {2}
    rig.objects.data[name] = data
    await assert_doubt(rig, {2})
    assert await verify(rig) == set()
    assert (await prune(rig.store, KEYRING, LAST)).removed == [1]


@in_trio
async def test_damage_that_only_the_cluster_knows_stops_a_prune():
    rig = await independent_backups(2)
    await assert_doubt(rig, {2}, expected=Expected(newest=2, damaged={2: "a pack is corrupt"}))


@pytest.mark.parametrize("lost", [1, 2, 3])
@in_trio
async def test_a_lost_manifest_is_reported_until_its_loss_is_accepted(lost):
    rig = await independent_backups(3)
    del rig.objects.data[manifest.manifest_name(lost)]
    assert await verify(rig, rig.knowledge()) == {lost}
    await assert_doubt(rig, {lost}, expected=rig.knowledge())
    assert (await rig.back_up()).number == 4
    assert rig.damaged.keys() == await verify(rig) == {lost}  # now also without the cluster
    await assert_doubt(rig, {lost})
    await prune(rig.store, KEYRING, {}, remove=[lost])
    assert await verify(rig, rig.knowledge()) == set()
    await rig.back_up()
    assert not rig.damaged


@in_trio
async def test_a_prune_without_the_cluster_is_no_loss_and_leaves_few_marks():
    rig = Rig()
    for _ in range(6):
        rig.churn(3)
        await rig.back_up()
        await prune(rig.store, KEYRING, LAST)
        assert await verify(rig, rig.knowledge()) == set()
    assert not rig.damaged
    assert (await marks.read_listing(rig.store)).pruned == {5}


@pytest.mark.parametrize("is_pruned", [True, False])
@in_trio
async def test_a_reverted_cluster_tells_a_pruned_backup_from_a_lost_one(is_pruned):
    rig = await independent_backups(1)
    reverted = rig.knowledge()
    if not is_pruned:
        del rig.objects.data[manifest.manifest_name(1)]
    for _ in range(3):
        await rig.back_up()
        if is_pruned:
            await prune(rig.store, KEYRING, LAST)
    assert await verify(rig, reverted) == (set() if is_pruned else {1})


@in_trio
async def test_an_empty_mount_point_is_not_a_new_repository():
    rig = await independent_backups(1)
    rig.objects.data = {}
    for attempt in (rig.back_up, lambda: verify(rig, rig.knowledge())):
        with pytest.raises(NotFound, match="mount its disk"):
            await attempt()
    assert not rig.objects.data


@in_trio
async def test_a_restored_cluster_prunes_nothing_and_holds_the_newer_backup():
    rig = await independent_backups(3)
    rig.newest, rig.restored = 1, True
    rig.drop_snapshots()
    await rig.back_up()
    with pytest.raises(Refused, match="cfs admin release"):
        await prune(rig.store, KEYRING, LAST, expected=rig.knowledge())
    assert (await prune(rig.store, KEYRING, LAST)).held == [3]
    assert await manifest.numbers(rig.store) == [3, 4]
    await rig.assert_intact()


@pytest.mark.parametrize("known", [0, 1, 2])
@pytest.mark.parametrize("has_snapshot", [False, True])
@in_trio
async def test_a_reverted_cluster_keeps_the_last_backup_of_its_lost_history(known, has_snapshot):
    rig = await independent_backups(2)
    rig.newest = known
    if not has_snapshot:  # otherwise only the report of the backup was lost
        rig.drop_snapshots()
    await rig.back_up()
    pruned = await prune(rig.store, KEYRING, LAST, expected=rig.knowledge())
    assert pruned.kept == ([3] if has_snapshot or known == 2 else [2, 3])
    await rig.assert_intact()


@in_trio
async def test_a_hold_at_any_moment_of_a_prune_fails_or_keeps_the_backup():
    outcomes = set()
    for step in range(1, 100):
        rig = await independent_backups(2)
        rig.store.before_request = _hold_at(rig, step, outcome := [])
        await prune(rig.store, KEYRING, LAST)
        if not outcome:
            break
        outcomes.update(outcome)
        assert await manifest.numbers(rig.store) == ([1, 2] if outcome == ["held"] else [2])
        await rig.assert_intact()
    assert outcomes == {"held", "gone"}


def _hold_at(rig, step, outcome):
    async def before_request():
        nonlocal step
        if not (step := step - 1):
            try:
                await marks.hold(rig.store, 1, "restore", "")
            except NotFound:
                outcome.append("gone")
            else:
                outcome.append("held")

    return before_request


@in_trio
async def test_a_backup_stays_until_its_last_hold_is_released():
    rig = await independent_backups(2)
    await marks.hold(rig.store, 1, marks.ADMINISTRATOR, "audit")
    await marks.hold(rig.store, 1, "restore-01", "")
    assert rig.objects.data["backups/0000000001.hold-administrator"] == b"audit"
    for name in (marks.ADMINISTRATOR, "restore-01"):
        assert (await prune(rig.store, KEYRING, LAST)).held == [1]
        with pytest.raises(Refused, match="is held"):
            await prune(rig.store, KEYRING, {}, remove=[1])
        await marks.release(rig.store, 1, name)
    assert (await prune(rig.store, KEYRING, LAST)).removed == [1]
    assert rig.objects.data["backups/0000000001.pruned"] == b""


@in_trio
async def test_a_directory_times_out_only_when_no_request_ends(monkeypatch):
    class Share(MemoryObjects, store.WithoutTimeouts):
        def size(self, name):
            answered.wait(30 if name == "stuck" else 0.02)

    monkeypatch.setattr(store, "STALL_S", 0.5)
    answered, share = threading.Event(), store.Store(Share())

    async def others():
        while trio.current_time() < began + 0.7:
            await share.size("other")

    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(others)
        with pytest.raises(Unavailable, match="no progress"):
            await share.size("stuck")
    answered.set()
    assert trio.current_time() - began > 1


@pytest.mark.parametrize(
    ("verified_s", "started_s", "every_s", "due"),
    [
        (0, 0, 86_400, True),
        (950_000, 0, 86_400, False),
        (900_000, 999_000, 86_400, False),
        (900_000, 970_000, 86_400, True),
        (9_000_000, 9_000_000, 86_400, True),
        (0, 0, 0, False),
    ],
)
def test_a_verification_is_due_once_an_interval(verified_s, started_s, every_s, due):
    schedule = Schedule(every_s=60, keep={}, full_every_s=0, rate=0, account=None)
    known = Destination(target=Target("/"), added_ms=1, number=1, schedule=schedule)
    checked = Checked(
        target=known.target,
        verify_every_s=every_s,
        verified_ms=1000 * verified_s,
        started_ms=1000 * started_s,
    )
    assert verifying.is_due(known, checked, 10**9) == due
