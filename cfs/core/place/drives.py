"""Joins disks whose sets of physical drives overlap into *devices*, which fail independently.

Overlap is transitive here: disks on (a, b), (b, c) and (c, d) are one device. Only the given disks
count, so a system volume that is mirrored on two drives does not join their data partitions.
"""

from __future__ import annotations

from collections.abc import Iterable


def devices(disks: Iterable[frozenset[str]]) -> dict[frozenset[str], str]:
    """Return the name of the device of each set of drives, such as `sda+sdb`; "" for no drives."""
    sets = set(disks)
    joined: dict[str, frozenset[str]] = {}
    for drives in sets:
        union = drives.union(*(joined.get(name, ()) for name in drives))
        joined |= dict.fromkeys(union, union)
    return {drives: "+".join(sorted(joined[min(drives)])) if drives else "" for drives in sets}
