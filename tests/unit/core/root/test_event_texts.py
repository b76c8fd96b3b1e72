"""The stored forms of cluster events, and their wording for display."""

from __future__ import annotations

import errno

import pytest

from cfs.core.api.cluster import Profile
from cfs.core.errors import FsError
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, events, records
from cfs.core.root import event_texts as texts
from cfs.fs.root.reports.declarations import EVENT_WORDINGS

FROZEN = [
    (
        commands.Admit(
            token_id=b"",
            key_digest=b"",
            now_ms=1,
            role="meta",
            name="m2",
            host="",
            port=0,
            domain="",
            weight=1.0,
            serial=1,
            expires_ms=1,
        ),
        "meta m2 joined",
    ),
    (commands.RevokeCertificates(serials=(1, 2)), "2 certificates are refused from now on"),
    (commands.AddVolumeKey(version=2, blob=b""), "new chunks are sealed with volume key 2"),
    (
        commands.RetireVolumeKeys(below=3),
        "nothing is sealed with volume keys before 3 any more: they are gone",
    ),
    (commands.RemoveNode(node_id=4), "node 4 was removed"),
    (commands.SetProfile(profile=Profile(4, 2)), "the erasure profile is 4+2 from now on"),
    (commands.Set(name="move_rate", value=1 << 20), "move_rate set to 1.04858e+06"),
    (commands.ControlJob(number=7, now_ms=1, state="paused"), "job 7 set paused"),
    (
        commands.ReportJob(
            number=7, now_ms=1, cursor=b"", done=0, total=0, findings=0, message="", state="done"
        ),
        "job 7 done",
    ),
    (
        commands.ReportJob(
            number=7,
            now_ms=1,
            cursor=b"",
            done=0,
            total=0,
            findings=0,
            message="",
            state="failed",
            last_error="{0} set x",
        ),
        "job 7 failed: {0} set x",
    ),
]


def stored(level, command=None, event=None):
    state = MemoryStore()
    records.bump(state, level=level)
    if event is None:
        events.follow(state, command, 2)
    else:
        events.note_event(state, events.command_for(event, level))
    return state, events.read_events(state, 0, 1)[0]


@pytest.mark.parametrize(("command", "sentence"), FROZEN, ids=lambda value: str(value)[:20])
def test_a_derived_event_is_stored_as_released_and_reads_the_same_at_every_level(command, sentence):
    (old_state, old), (new_state, new) = stored(5, command), stored(6, command)
    assert (old.text, old.code, new.text) == (sentence, "", "")
    assert old.describe(EVENT_WORDINGS) == new.describe(EVENT_WORDINGS)
    revokes = isinstance(command, commands.RevokeCertificates | commands.RemoveNode)
    assert events.may_have_revoked(old_state, 0) == events.may_have_revoked(new_state, 0) == revokes


@pytest.mark.parametrize("wording", EVENT_WORDINGS.values(), ids=lambda wording: wording.code)
def test_every_event_is_shown_in_the_current_wording(wording):
    event = wording(*range(11, 11 + wording.text.count("{}")))
    assert {stored(level, event=event)[1].describe(EVENT_WORDINGS) for level in (5, 6)} == {
        event.text
    }


def test_the_stored_bytes_are_unchanged():
    event = texts.GROUPS_PLACED(8)
    assert [records.encode(stored(level, event=event)[1]) for level in (5, 6)] == [
        b"\x01\x94\x01\x00\xa6config\xd9\x228 placement groups are placed anew",
        b"\x01\x96\x01\x00\xa6config\xa0\xadgroups_placed\x91\xa18",
    ]
    assert event.text == "8 placement groups were reassigned"


def test_a_code_of_a_later_release_is_shown_as_it_is():
    later = texts.Wording("moon_rose", "sky", "the {} moon rose")("full")
    assert stored(6, event=later)[1].describe(EVENT_WORDINGS) == "moon_rose: full"


def test_a_stored_denial_is_reworded_only_for_display():
    error = FsError(errno.EPERM, "user 7 may not make what is another's")
    assert str(error) == "user 7 cannot create a file owned by another user or group"
    assert error.to_wire()[2] == "user 7 may not make what is another's"
