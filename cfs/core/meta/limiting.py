"""Applies the metadata shard commands that set quota limits and reserve quota for file growth.

`quota` does the accounting.

A directory is marked with its quota tree before its contents. From then on, new inodes in it
inherit the mark, and unmarked ones cannot be moved out. A paged top-down walk therefore reaches
every inode despite concurrent changes.
"""

from __future__ import annotations

import errno
import stat

from msgspec.structs import replace

from cfs.core.api.meta import Attr
from cfs.core.api.quota import UNLIMITED, Charge
from cfs.core.errors import FsError, Refused
from cfs.core.ids import ALL_VOLUMES
from cfs.core.meta import credit, files, keys, leases, locks, quota
from cfs.core.meta.commands import MakeInode
from cfs.core.meta.draft import Draft
from cfs.core.meta.quota_commands import KEEP, Cap, MarkTree, Recount, SetCaps
from cfs.core.meta.records import ENTRIES, Inode, Slot, Usage
from cfs.core.meta.results import Capped, CappedRow, Marked, Reclaimed

AMPLE = 8
"""The divisor N that caps a growing file's advance reservation at 1/N of the remaining quota."""


def charge(draft: Draft, session: int, op: Charge) -> tuple[Attr, ...]:
    """Reserve quota for a file's growth.

    Raises ENOENT, EISDIR, ESTALE (no lease), EFBIG, EDQUOT.
    """
    inode = files.regular(draft, op.ino)
    if leases.holder(draft, op.ino) != session:
        raise FsError(errno.ESTALE, f"session {session} does not hold WRITE on inode {op.ino}")
    if op.size > files.SIZE_MAX:
        raise FsError(errno.EFBIG, f"size {op.size} is beyond {files.SIZE_MAX}")
    charged = 0
    if op.size > inode.size:
        left = min(quota.remaining(draft.usage_changes.usage(d))[0] for d in quota.domains(inode))
        spare = left - (op.size - max(inode.size, inode.charged))
        charged = op.size + max(0, min(op.want - op.size, spare // AMPLE))
    if charged != inode.charged:
        inode = replace(inode, charged=charged)
    return (draft.set_inode(op.ino, inode),)


def set_caps(draft: Draft, command: SetCaps) -> Capped:
    """Set the shard's quota shares. Raises Refused for a stale leader or during a recount."""
    state = draft.state
    if command.term < state.quota_term:
        later = state.quota_term
        raise Refused(f"a leader of term {later} sets the caps", quota_term=later)
    state.quota_term = command.term
    if state.counted != quota.ALL:
        raise Refused("the shard is still counting its quota usage: try again shortly")
    if command.version:
        state.limits = max(state.limits, command.version)
    rows: list[CappedRow] = []
    for cap in command.caps:
        before = draft.usage_changes.usage(cap.domain)
        usage = _capped(before, cap)
        if not quota.is_limited(usage):
            usage = replace(usage, credit=None)
        elif command.epoch and not quota.is_limited(before):  # without a freeze, it is unused
            usage = replace(usage, credit=credit.of_new_limit(draft))
        draft.usage_changes.set_usage(cap.domain, usage)
        rows.append(
            CappedRow(
                domain=cap.domain,
                bytes=usage.bytes,
                inodes=usage.inodes,
                held=usage.held,
                promised=usage.promised,
                cap_bytes=usage.cap_bytes,
                cap_inodes=usage.cap_inodes,
            )
        )
    return Capped(rows=tuple(rows))


def _capped(usage: Usage, cap: Cap) -> Usage:
    if cap.bytes not in {KEEP, usage.cap_bytes}:  # repeating the current cap keeps the target share
        taken = usage.bytes + usage.held
        cap_bytes, share = _cap(usage.cap_bytes, cap.bytes, taken)
        usage = replace(usage, cap_bytes=cap_bytes, share_bytes=share)
    if cap.inodes not in {KEEP, usage.cap_inodes}:
        taken = usage.inodes + usage.promised
        cap_inodes, share = _cap(usage.cap_inodes, cap.inodes, taken)
        usage = replace(usage, cap_inodes=cap_inodes, share_inodes=share)
    return usage


def _cap(before: int, wanted: int, taken: int) -> tuple[int, int]:
    """Return a shard's new quota limit, and the lower limit to adopt once its usage allows.

    The limit shrinks to the target as usage falls; the target is -1 if already reached.
    """
    rises = before != UNLIMITED and wanted >= before
    if wanted == UNLIMITED or rises or wanted >= taken:
        return wanted, -1
    return taken, wanted


def mark(draft: Draft, command: MarkTree) -> Marked:
    """Assign inodes to a quota tree (`MarkTree`). Raises Refused for a nested tree, `Locked`."""
    directory = draft.find(command.ino)
    if directory is None or not directory.nlink or directory.volume == ALL_VOLUMES:
        return Marked(marked=0, end=True)
    marked = 0
    if directory.project != command.project:
        locks.check_removable(draft, command.ino)
        if directory.project != command.was:
            raise Refused(f"directory {command.ino} has a quota of its own: trees do not nest")
        draft.set_inode(command.ino, replace(directory, project=command.project))
        marked = 1
    if not stat.S_ISDIR(directory.mode):
        return Marked(marked=marked, end=True)
    scanned = 0
    start, stop = keys.entries_range(command.ino, command.hash58)
    for key, value in draft.scan(start, stop):
        hash58 = keys.number_at(key, 9)
        for entry in ENTRIES.decode(value).slots:
            if hash58 == command.hash58 and entry.slot <= command.slot:
                continue
            at = {"hash58": hash58, "slot": entry.slot}
            if entry.kind == stat.S_IFDIR or not draft.is_local(entry.ino):
                return Marked(marked=marked, end=False, ino=entry.ino, **at)
            marked += _mark_one(draft, entry, command)
            scanned += 1
            if scanned >= command.budget:
                return Marked(marked=marked, end=False, **at)
    return Marked(marked=marked, end=True)


def _mark_one(draft: Draft, entry: Slot, command: MarkTree) -> int:
    inode: Inode | None = draft.find(entry.ino)
    if inode is None or inode.project != command.was:
        return 0  # in another tree by another name, or marked already
    locks.check_ino_free(draft, entry.ino)
    draft.set_inode(entry.ino, replace(inode, project=command.project))
    return 1


def recount(draft: Draft, command: Recount) -> Reclaimed:
    """Start a recount of quota usage if requested, and report whether it is complete."""
    if command.begin:
        draft.state.counted = 0
        for domain, usage in list(quota.usages(draft.kv)):
            draft.usage_changes.set_usage(domain, replace(usage, bytes=0, inodes=0, held=0))
    return Reclaimed(done=draft.state.counted == quota.ALL)


def hold(draft: Draft, step: MakeInode, inodes: int) -> None:
    """Reserve or release quota for an inode that a cross-shard transaction will create."""
    for domain in quota.domains_of(step.project, step.uid, step.gid, step.volume):
        draft.usage_changes.promise(domain, inodes)
