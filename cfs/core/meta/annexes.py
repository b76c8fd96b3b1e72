"""Applies the operations on annexes, the hidden directories that hold gateway state.

See `cfs.core.api.annex`.

Directories in an annex carry the flag `IN_ANNEX`. The module `trash` says what becomes of the files
that are removed from them.
"""

from __future__ import annotations

import errno
import stat

from msgspec.structs import replace

from cfs.core.api.annex import ANNEX, EXEMPT, IN_ANNEX, MakeAnnex, SetExempt
from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.meta import files, links, locks, protection
from cfs.core.meta.draft import Draft
from cfs.core.meta.entries import find, set_entry
from cfs.core.meta.namespace import new_inode


def make(draft: Draft, _session: int, op: MakeAnnex) -> tuple[Attr, ...]:
    """Create the hidden subdirectory that holds a directory's gateway state (`MakeAnnex`)."""
    parent = links.open_directory(draft, op.parent)
    locks.check_name_free(draft, op.parent, ANNEX)
    if find(draft, op.parent, ANNEX) is not None:
        raise FsError(errno.EEXIST, f"directory {op.parent} has an annex already")
    protection.check_entries(op.parent, parent, removes=False)
    ino = draft.new_ino()
    inode = new_inode(
        draft,
        mode=stat.S_IFDIR | 0o700,
        uid=0,
        gid=0,
        parent=op.parent,
        project=parent.project,
        storage_class=parent.storage_class,
        volume=parent.volume,
    )
    attr = draft.set_inode(ino, replace(inode, flags=inode.flags | IN_ANNEX))
    set_entry(draft, op.parent, ANNEX, ino, stat.S_IFDIR)
    return attr, links.change_entries(draft, op.parent, entries=1, subdirectories=1)


def set_exempt(draft: Draft, _session: int, op: SetExempt) -> tuple[Attr, ...]:
    """Set or clear a file's exemption from quotas (`SetExempt`)."""
    inode = files.regular(draft, op.ino)
    draft.usage_changes.enforced = False  # the bytes are stored already
    flags = inode.flags | EXEMPT if op.exempt else inode.flags & ~EXEMPT
    return (draft.set_inode(op.ino, replace(inode, flags=flags, hlc=draft.now)),)
