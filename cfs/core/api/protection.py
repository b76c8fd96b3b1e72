"""The protection of an inode: file attributes (chattr), retention and legal hold.

`cfs.core.meta.protection` has the rules that the shards enforce.
"""

from __future__ import annotations

import enum
from typing import ClassVar

import msgspec

PROTECTION_LEVEL = 4
"""The cluster feature level from which inodes can be protected."""


class RetentionMode(enum.IntEnum):
    """Whether a retention period can end early."""

    GOVERNANCE = 1
    """The WORM retention mode in which an explicit bypass can shorten or remove the period."""
    COMPLIANCE = 2
    """The WORM retention mode in which the period can be extended but never shortened."""


class Retention(msgspec.Struct, frozen=True, array_like=True):
    """A file's WORM retention: its mode (governance or compliance) and its end time."""

    LEVEL: ClassVar[int] = PROTECTION_LEVEL

    mode: RetentionMode
    until_ns: int
    """The end of retention in nanoseconds since the epoch, by the metadata shard leader's clock."""


class Protection(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An inode's chattr flags, retention and legal hold; None stands for no protection."""

    LEVEL: ClassVar[int] = PROTECTION_LEVEL

    immutable: bool = False
    append_only: bool = False
    retention: Retention | None = None
    """The retention period, which stays on record after it expires until it is removed."""
    legal_hold: bool = False
    anchored: bool = False
    """Whether this directory cannot be renamed because it lies above retention-locked files."""

    @property
    def flagged(self) -> bool:
        """Whether the inode is immutable or append-only."""
        return self.immutable or self.append_only


UNPROTECTED = Protection()
