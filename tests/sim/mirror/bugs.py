"""Deliberate bugs, most of which release 1.2.0 had, each with the faults that expose it."""

from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple
from unittest import mock

from msgspec.structs import replace

from cfs.core.mirror import lineage, machine, proof
from cfs.fs.meta.mirror import copies, driver, escrow, replay, sources
from cfs.fs.meta.mirror.copy_format import LogSizes
from cfs.fs.meta.state.group_record import decode_group
from cfs.fs.recovery import mirror_redo


class Bug(NamedTuple):
    """A patch of the product, and the story in which to look for its effect."""

    plant: Callable
    faults: tuple[str, ...]
    activity: str = "idle"


def _patch(owner, name, replacement):
    return lambda: mock.patch.object(owner, name, replacement)


def _write_unsynced(copy, offset, data, *, size):
    with closing(copy.disk.directory.open(copy.path.name, create=not size)) as file:
        copy.written = max(copy.written, offset + len(data))
        file.write_at(offset, [data])


def _send_listed_sizes(log):
    names = log.names()
    log._send(LogSizes({name: size for name, size in log._sizes.items() if name in names}))
    log.copies.wait(log._unsynced)


def _without_digest(data):
    return replace(decode_group(data), digest=b"")


def _judge_by_the_present(survey, found, runs, applied):
    if found.readable is None:
        return found.verdict
    is_ahead = lineage.judge_rejected(found.readable.ending, applied()) is lineage.Verdict.UNKNOWN
    return lineage.Verdict.NEWER if is_ahead else lineage.Verdict.OLDER


BUGS = {
    "a frame is not synced": Bug(_patch(copies.Copy, "_write", _write_unsynced), ("cut_power",)),
    "a copy goes without a successor": Bug(
        _patch(machine.Machine, "_is_replaced", lambda *_: True), ("lose_list",)
    ),
    "the sizes of the log come from its directory": Bug(
        _patch(sources.MirroredLog, "wait", _send_listed_sizes), ("remove_directory",)
    ),
    "a copy's log is not checked": Bug(
        _patch(replay.Replay, "_check_log", lambda *_: ()), ("flip_log",), "renew"
    ),
    "a copy's state is not checked": Bug(
        _patch(replay, "decode_group", _without_digest), ("drop_record",), "renew"
    ),
    "a late copy is taken for an old one": Bug(
        _patch(lineage, "judge", lambda *_, **__: lineage.Verdict.OLDER),
        ("revert_system", "mount_late"),
    ),
    "a copy is compared with the present state": Bug(
        _patch(driver.Survey, "verdict", _judge_by_the_present), ("revert_system", "mount_late")
    ),
    "a copy speaks for itself": Bug(
        _patch(proof, "doubts", lambda *_: ()), ("unmount", "kill_disk")
    ),
    "changes are acknowledged without a copy": Bug(
        _patch(driver.Mirror, "must_wait", False), ("mount_late", "remove_directory")
    ),
    "a stale read stays in the copies": Bug(
        _patch(mirror_redo, "plan", lambda _: []), ("stale_record",)
    ),
    "a new master key is only on the system disk": Bug(
        _patch(escrow, "store", lambda *_: None), ("remove_directory",), "replace_key"
    ),
    "a damaged last batch is cut from the copies": Bug(
        _patch(sources.MirroredLog, "holds", lambda *_: True), ("flip_log",)
    ),
}
