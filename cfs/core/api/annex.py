"""Annexes: hidden subdirectories in which gateways keep the state that belongs to a directory.

An annex is an ordinary directory entry whose name contains a slash, so no path can name it and no
earlier release can have stored it. It is therefore renamed, snapshotted, replicated and counted
against quotas together with its directory. The shard's rules are in `cfs.core.meta.annexes`, the
client's in `cfs.fs.client.annexes`.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

ANNEX = b"/annex"
ANNEX_LEVEL = 4
UPLOADS = b"uploads"
"""The subdirectory of a gateway's hidden state directory whose files bypass the trash."""
TRASHED_PREFIX = b".s3-"
"""The name prefix of trashed files that came from a gateway's hidden state directory.

It applies to annex files outside `UPLOADS`.
"""

IN_ANNEX = 1 << 12
"""Inode flag of a gateway's hidden state directory (annex) and of the directories below it."""
EXEMPT = 1 << 13
"""Inode flag of a file that counts against no quota."""


class MakeAnnex(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="annex"):
    """Create the hidden subdirectory (annex) in which gateways keep a directory's state.

    It is owned by root, has mode 0700 and lives in the directory's shard.

    Returns the annex, then the directory. Raises EEXIST, ENOENT, ENOTDIR, EDQUOT.
    """

    LEVEL: ClassVar[int] = ANNEX_LEVEL

    parent: int

    @property
    def name(self) -> bytes:
        """The fixed name of the hidden subdirectory in which gateways keep their state."""
        return ANNEX


class SetExempt(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="exempt"):
    """An operation that exempts a file from quota accounting, or ends the exemption.

    A file is exempt while another file takes over its bytes.

    A quota never refuses it. Returns the inode. Raises ENOENT, EISDIR.
    """

    LEVEL: ClassVar[int] = ANNEX_LEVEL

    ino: int
    exempt: bool
