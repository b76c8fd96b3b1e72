"""Shard commands for storage classes, applied by `classes` and re-exported by `commands`."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core import levels


class AssignClass(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="assignclass"):
    """Set a directory's storage class. Unless `own` is set, the class counts as inherited."""

    LEVEL: ClassVar[int] = levels.CLASSES

    ino: int
    storage_class: str
    own: bool


class InheritClass(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="inheritclass"):
    """Set the storage class of inodes, except those that are gone or have one of their own."""

    LEVEL: ClassVar[int] = levels.CLASSES

    inos: tuple[int, ...]
    storage_class: str
