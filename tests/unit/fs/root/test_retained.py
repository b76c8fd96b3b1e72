"""Data that a background rewrite replaces stays until a later metadata backup is complete."""

import pytest
import trio

from cfs.core.api import admin
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.storage.segments import retained
from cfs.fs.root.storage.segments.retained import NoRoom, Retained
from tests.unit.fs.root.fakes import SeededEntropy
from tests.unit.fs.root.test_tables import SlowReplica, run


class Leader:
    def __init__(self):
        self.full = False
        self.replica, self.vault = SlowReplica(6), Vault(bytes(32), SeededEntropy())
        self.kept = Retained(self.replica, self.vault, lambda: self.full)

    async def answer(self, request):
        return await self.kept.table[type(request)](request, "")

    async def begin(self):
        generation = (await self.answer(admin.MetadataBackupBegin())).generation
        return admin.MetadataBackupEnd(generation=generation)

    async def replace(self, segments):
        async with self.kept.replacing(segments):
            pass

    def state(self):
        return set(self.kept.segments()), self.kept.keeps_everything()


@pytest.mark.parametrize(("segments", "kept"), [([b"a"], ({b"a"}, False)), (None, (set(), True))])
def test_only_a_complete_later_backup_frees_what_was_replaced(segments, kept):
    async def story():
        leader, nothing = Leader(), (set(), False)
        await leader.replace(segments)
        assert leader.state() == nothing
        first = await leader.begin()
        await leader.replace(segments)  # after the export began, so the backup needs the old data
        await leader.answer(first)
        await leader.begin()  # and fails
        assert leader.state() == kept
        assert bool(leader.kept.problems()) == (segments is None)
        assert leader.kept.problems(reencoding=True)
        await leader.answer(await leader.begin())
        assert leader.state() == nothing
        await leader.replace(segments)
        await leader.begin()
        retained.end_backup(leader.replica.state, leader.vault)  # that backup is restored
        assert leader.state() == nothing
        await leader.replace(segments)
        assert leader.state() == kept
        await leader.answer(admin.MetadataBackupForget())
        await leader.replace(segments)
        assert leader.state() == nothing

    run(story)


def test_no_backup_begins_between_the_record_and_the_rewrite():
    async def story():
        leader = Leader()
        async with trio.open_nursery() as nursery, leader.kept.replacing([b"a"]):
            nursery.start_soon(leader.begin)
            await trio.sleep(60)
            assert nursery.child_tasks

    run(story)


def test_a_rewrite_waits_when_its_old_data_cannot_be_kept(monkeypatch):
    async def story():
        leader = Leader()
        await leader.answer(await leader.begin())
        await leader.replace([b"a", b"b"])
        with pytest.raises(NoRoom, match="cfs admin backup"):
            await leader.replace([b"c"])
        assert leader.kept.problems()
        leader.full = True
        with pytest.raises(NoRoom, match="disks"):
            await leader.replace(None)
        assert leader.state() == ({b"a", b"b"}, False)

    monkeypatch.setattr(retained, "SEGMENTS_MAX", 2)
    run(story)
