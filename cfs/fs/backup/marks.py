"""Small objects in a repository that hold a backup, or record its deletion or damage.

    backups/NUMBER.hold-NAME    the backup must not be deleted; the reason, in UTF-8
    backups/NUMBER.pruned       the backup was deleted on purpose; empty
    packs/XX/ID.damaged         the object failed verification (also in `trees`); empty

Only the names matter for safety. They are in the repository, so that they also bind a prune that
runs without a cluster, or in a cluster that has forgotten them. Releases before feature level 6
ignore them.

A hold needs no lock: its owner writes it and then looks for the manifest, and a prune deletes the
manifest and then looks for holds. At least one of the two sees the other. A hold never expires.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from cfs.core.errors import NotFound, Refused
from cfs.fs.backup.manifest import manifest_name
from cfs.fs.backup.store import BACKUPS, Store

DAMAGED = ".damaged"
ADMINISTRATOR = "administrator"
"""The name of a hold that only `cfs backup release` ends."""
REASON_BYTES_MAX = 500
_NAME = re.compile(rf"{BACKUPS}/(\d{{10}})(?:\.(pruned)|\.hold-([a-z0-9-]+))?", re.ASCII)


@dataclass(slots=True)
class Listing:
    """The backups of a repository, oldest first, and their marks."""

    numbers: list[int] = field(default_factory=list)
    holds: dict[int, list[str]] = field(default_factory=dict)
    pruned: set[int] = field(default_factory=set)

    @property
    def newest(self) -> int:
        """The number of the newest backup, or 0."""
        return max(self.numbers, default=0)


async def read_listing(store: Store) -> Listing:
    """List the manifests and their marks."""
    listing = Listing()
    async for page in store.pages(BACKUPS):
        for match in filter(None, (_NAME.fullmatch(row.name) for row in page)):
            number = int(match[1])
            if match[2]:
                listing.pruned.add(number)
            elif match[3]:
                listing.holds.setdefault(number, []).append(match[3])
            else:
                listing.numbers.append(number)
    return listing


async def hold(store: Store, number: int, name: str, reason: str) -> None:
    """Keep a backup until `release`. A repeated hold keeps its first reason. Raises NotFound."""
    text = reason.encode(errors="backslashreplace")[:REASON_BYTES_MAX]
    await store.create(_hold_name(number, name), text)
    if await store.size(manifest_name(number)) is None:
        await store.delete(_hold_name(number, name))
        raise NotFound(f"{store.location} has no backup {number}; see cfs backup list")


async def release(store: Store, number: int, name: str) -> None:
    """End one hold. Raises Refused if the storage does not allow that."""
    if not await store.delete(_hold_name(number, name)):
        raise Refused(
            f"{store.location} refuses to delete {_hold_name(number, name)}, so backup {number} "
            "stays held: run cfs backup release with credentials that may delete"
        )


async def reason_of(store: Store, number: int, name: str) -> str:
    """Return the reason that was given for a hold. Raises Damaged if it has ended."""
    return await store.read(
        _hold_name(number, name), lambda data: data[:REASON_BYTES_MAX].decode(errors="replace")
    )


def pruned_name(number: int) -> str:
    """Return the name of the mark that says that a backup was deleted on purpose."""
    return f"{manifest_name(number)}.pruned"


def _hold_name(number: int, name: str) -> str:
    return f"{manifest_name(number)}.hold-{name}"
