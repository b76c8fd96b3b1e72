"""Quota messages: reservations for file growth, limits and usage.

A *domain* is the subject of a quota: a directory tree (identified by its root inode), a user, a
group or a volume. Space for a file is *charged* (reserved) before a write is accepted. It counts as
used until it is committed or released, so an accepted write can always be committed.
`cfs.core.meta.credit` covers the writes of a client that has lost its lease.
"""

from __future__ import annotations

import msgspec

TREE, USER, GROUP, VOLUME = 1, 2, 3, 4
"""The kinds of subject that a quota can apply to. The last needs `levels.VOLUMES`."""
NAMES = {TREE: "tree", USER: "user", GROUP: "group", VOLUME: "volume"}
UNLIMITED = -1


class Domain(msgspec.Struct, frozen=True, array_like=True):
    """The subject of a quota; `id` is a tree's root inode, a uid, a gid or a volume's number."""

    kind: int
    id: int


EVERY_TREE = Domain(TREE, 0)
"""Stands for all limited trees in a confined caller's `GetLimitsReply`.

A shard does not know the volume of a tree whose root is in another shard.
"""


class Charge(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="charge"):
    """Reserve quota for a file to grow to `size`, or to `want` if quota is plentiful.

    The reservation counts as used until it is committed or replaced, or the WRITE lease ends.
    Requires that lease (otherwise ESTALE). Returns the inode with its reservation. Raises EDQUOT.
    """

    ino: int
    size: int
    want: int = 0


class GetLimits(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata shard which directory trees, users and groups have quotas."""

    shard: int


class GetLimitsReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The directory trees, users and groups that have quotas.

    `version` increases on each change (`MutateReply.limits`).
    """

    version: int
    domains: tuple[Domain, ...]


class QuotaNeed(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The bytes and inodes that an operation needs from one directory tree, user or group quota."""

    domain: Domain
    bytes: int
    inodes: int


class RequestQuota(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the cluster leader to increase a metadata shard's share of a quota."""

    shard: int
    wants: tuple[QuotaNeed, ...]


class RequestQuotaReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Whether all the requested quota is now available to the metadata shard."""

    made: bool


class SetTrashAllowance(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Raise a volume's quota for a recovery that its trash would stop, or end that."""

    volume: int
    is_wanted: bool


class GetQuota(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the quota limits and usage of a directory tree, or else of a volume."""

    tree: int
    volume: int = 0


class GetQuotaReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A tree's quota limits (-1 means unlimited) and its usage."""

    bytes_max: int
    inodes_max: int
    bytes: int
    inodes: int
