"""Loads the records of a full backup into an empty metadata shard.

From `BeginLoad` to `EndLoad` the shard is read-only, like that of a secondary site. Inode numbers
are kept. Counters, quota usage and segment references are derived from the records as they arrive,
and a record that arrives twice counts once. `Unload` undoes all of that.
"""

from __future__ import annotations

import itertools
import stat

from msgspec.structs import replace

from cfs.core.api.backup import LoadRecords
from cfs.core.api.meta import ExtentKind
from cfs.core.errors import Corrupt, Malformed, Refused
from cfs.core.ids import ROOT_INO, Ino, serial_of
from cfs.core.kv import prefix_end
from cfs.core.meta import collection, keys, name_index, secondary
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import ENTRIES, HEAD_BYTES, INODE, PAGE, PRESENT, XATTR, Inode, Present
from cfs.core.meta.results import BatchResult, Done
from cfs.core.meta.secondary_commands import BeginLoad, EndLoad, Follow, Lead, Unload

UNLOAD_RECORDS = 512
"""The most records that one log entry removes."""


def begin(draft: Draft, command: BeginLoad) -> Done:
    """Make an empty shard read-only. Raises Refused; with `wait`, a retry may succeed."""
    if draft.get(keys.LOADING) is None:
        state = draft.state
        root = draft.find(ROOT_INO)
        if (root and root.size) or state.trashed or state.snapshots or draft.local.numbers:
            raise Refused(
                "this cluster has files, trash or snapshots: restore into a new cluster, or "
                "restore one directory with --path"
            )
        if state.file_locks:  # every client holds one, and may have reserved inode numbers
            raise Refused(
                "the file system is in use: unmount it and stop the gateways (a killed client "
                "counts for another minute)"
            )
        if state.inodes > (root is not None) or state.trims:
            raise Refused("deleted files are still being removed: try again", wait=True)
        name_index.drop(draft, ROOT_INO)  # loaded entries bypass it
        draft.put(keys.LOADING, PRESENT.encode(Present(draft.now), 0))
    if command.fence:
        draft.put(keys.LOADING, PRESENT.encode(Present(command.fence), 0))
    return secondary.follow(draft, Follow())


def load(draft: Draft, command: LoadRecords) -> Done:
    """Add records that have passed `check`. Raises Refused, Condemned."""
    loading = draft.get(keys.LOADING)
    if loading is None or not secondary.is_secondary(draft.kv):
        raise Refused(f"shard {draft.shard} is not being restored: run cfs backup restore again")
    if command.fence not in (0, PRESENT.decode(loading).hlc):
        raise Refused("this restore has been aborted")
    since = draft.state.epoch.to_bytes(4, "big")
    segments: dict[bytes, None] = {}
    for key, value in command.records:
        ino = keys.number_at(key, 1)
        if not draft.is_local(ino):
            raise Refused(f"inode {ino} does not belong to shard {draft.shard}")
        if key[:1] == b"i":
            _add_inode(draft, ino, INODE.decode(value))
            continue
        if key[:1] == b"e":
            if draft.get(key) is not None:
                continue
            segments |= dict.fromkeys(ref.segment for ref in PAGE.decode(value).segments)
            draft.refer_page(key, value, 1)
        draft.put(key, value[:1] + since + value[HEAD_BYTES:])
    collection.check_segments(draft, segments)
    return Done()


def end(draft: Draft, _command: EndLoad) -> Done:
    """Make a restored shard writable, skipping inode numbers that the lost cluster has used."""
    if draft.get(keys.LOADING) is None:
        return Done()
    draft.delete(keys.LOADING)
    return secondary.lead(draft, Lead())


def unload(draft: Draft, _command: Unload) -> BatchResult:
    """Remove a batch of loaded records; without any, make the empty shard writable."""
    if draft.get(keys.LOADING) is None:
        return BatchResult(left=False)
    draft.put(keys.LOADING, PRESENT.encode(Present(0), 0))  # no fence matches
    scans = (draft.kv.scan(kind, prefix_end(kind)) for kind in (b"d", b"e", b"x", b"i"))
    loaded = (record for scan in scans for record in scan if record[0] != keys.inode(ROOT_INO))
    batch = list(itertools.islice(loaded, UNLOAD_RECORDS))
    for key, value in batch:
        if key[:1] == b"i":
            draft.state.inodes -= 1
            draft.state.logical_bytes -= INODE.decode(value).allocated
            draft.drop_inode(keys.number_at(key, 1))
            continue
        if key[:1] == b"e":
            draft.refer_page(key, value, -1)
        draft.delete(key)
    if batch:
        return BatchResult(left=True)
    if (root := draft.find(ROOT_INO) if draft.is_local(ROOT_INO) else None) and root.size:
        draft.set_inode(ROOT_INO, _emptied(root))
    end(draft, EndLoad())
    return BatchResult(left=False)


def check(command: LoadRecords) -> None:
    """Raise Malformed or Newer for records that would stop the replicas once they are logged."""
    for key, value in command.records:
        try:
            valid = _is_valid(key, value)
        except Corrupt:
            valid = False
        if not valid:
            raise Malformed(f"record {key[:17].hex()} of the backup is invalid")


def _is_valid(key: bytes, value: bytes) -> bool:
    match key[:1], len(key):
        case b"i", 9:
            inode = INODE.decode(value)
            ids = inode.uid, inode.gid, inode.project, inode.size, inode.allocated, inode.hlc
            settled = not (inode.trashed or inode.doomed or inode.charged)
            return settled and inode.nlink > 0 and 0 <= min(ids) <= max(ids) <= keys.OFFSET_MAX
        case b"d", 17:
            return bool(ENTRIES.decode(value).slots)
        case b"e", 17:
            page = PAGE.decode(value)
            return all(
                tile.length > 0
                and tile.kind in (ExtentKind.HOLE, ExtentKind.CHUNK)
                and (tile.kind == ExtentKind.HOLE or 0 <= tile.ref < len(page.segments))
                for tile in page.tiles
            )
        case b"x", length:
            XATTR.decode(value)
            return 9 < length <= 9 + 255
        case _:
            return False


def _add_inode(draft: Draft, ino: int, inode: Inode) -> None:
    state, existing = draft.state, draft.find(ino)
    if existing is None:
        state.inodes += 1
        state.logical_bytes += inode.allocated
        state.serial = max(state.serial, serial_of(Ino(ino)))
    elif ino == ROOT_INO:  # clients may have cached the empty root directory
        inode = replace(
            inode,
            generation=existing.generation,
            version=max(inode.version, existing.version + 1),
            data_version=max(inode.data_version, existing.data_version + 1),
        )
    else:
        return
    state.hlc = max(state.hlc, inode.hlc)
    draft.set_inode(ino, inode)


def _emptied(root: Inode) -> Inode:
    """Return the root directory of a new file system, in place of a loaded one."""
    return replace(
        root,
        mode=stat.S_IFDIR | 0o755,
        nlink=2,
        uid=0,
        gid=0,
        size=0,
        project=0,
        acl=b"",
        default_acl=b"",
        protection=None,
        storage_class="",
        assigned=False,
        version=root.version + 1,
        data_version=root.data_version + 1,
    )
