"""Shard commands for quotas, applied by `limiting` and re-exported by `commands`."""

from __future__ import annotations

import msgspec

from cfs.core.api.quota import Domain

KEEP = -2
"""The value that leaves a quota limit unchanged."""


class Cap(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A shard's share of a tree, user or group quota; -1 means unlimited and -2 unchanged."""

    domain: Domain
    bytes: int = KEEP
    inodes: int = KEEP


class SetCaps(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="caps"):
    """Set a metadata shard's quota limits, not below used or reserved space, and return the result.

    `term` is the root leader's; commands from earlier leaders are refused from then on. `version`,
    if set, is the version of the set of limited domains. If `epoch` is set, the shard must be
    frozen for that epoch.
    """

    term: int
    caps: tuple[Cap, ...]
    version: int = 0
    epoch: int = 0


class Recount(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="recount"):
    """Ask whether quota accounting covers all inodes; `begin` starts an incremental recount."""

    begin: bool


class MarkTree(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="marktree"):
    """Assign a directory, and its entries after a cursor, to a quota tree.

    Only inodes currently in tree `was` are changed. Stops at the next subdirectory, which must be
    marked before continuing.
    """

    ino: int
    project: int
    was: int
    hash58: int = 0
    slot: int = -1
    budget: int = 256
