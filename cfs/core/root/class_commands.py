"""Root commands for storage classes, applied by `classes` and re-exported by `commands`."""

from __future__ import annotations

from typing import Annotated, ClassVar

from cfs.core import levels
from cfs.core.api.cluster import DiskLabel, StorageClass
from cfs.core.root.command import Command


class AddClass(Command, frozen=True, kw_only=True, tag="addclass"):
    """Create a storage class with the next number, and its placement groups with these members."""

    LEVEL: ClassVar[int] = levels.CLASSES

    placement_epoch: int
    storage_class: StorageClass
    lists: tuple[tuple[int, ...], ...]
    stacked: Annotated[bool, levels.Since(levels.STACKS)] = False
    """As in `SetProfile`."""


class SetClass(Command, frozen=True, kw_only=True, tag="setclass"):
    """Change a storage class's profile or descent, or close it or open it again."""

    LEVEL: ClassVar[int] = levels.CLASSES

    storage_class: StorageClass
    stacked: Annotated[bool, levels.Since(levels.STACKS)] = False
    """As in `SetProfile`."""


class DropClass(Command, frozen=True, kw_only=True, tag="dropclass"):
    """Delete a closed storage class, which the leader has found empty, and its placement groups."""

    LEVEL: ClassVar[int] = levels.CLASSES

    name: str


class LabelDisks(Command, frozen=True, kw_only=True, tag="labels"):
    """Replace the labels of a storage node's disks, if they are still `before`."""

    LEVEL: ClassVar[int] = levels.CLASSES

    node_id: int
    before: tuple[DiskLabel, ...]
    labels: tuple[DiskLabel, ...]
