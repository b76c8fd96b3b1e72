"""Carries the old primary's withdrawals in the tables of NFS, SMB and OIDC over at failback.

An entry that the old primary has removed is removed, and one that only it has changed is changed,
because a change may have narrowed it. If both sites have changed an entry, neither version is known
to be safe, so it is removed and listed. New entries are listed, except for an export that
restricts some clients of a wider one: that is added, without the options that it relaxes.
Finally, each site's changes of exports limit the others in their networks (`export_limits`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import Any

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import smb
from cfs.core.api.gateways import Export
from cfs.fs.root.access import rights
from cfs.fs.root.runtime.tables import StoredTable
from cfs.fs.root.sites.export_limits import applying_export, common_export, limit
from cfs.fs.root.sites.set_aside import SETTING, UnmergedChange

KINDS = tuple(kind for kind in rights.ALL if kind.table is not rights.S3_KEYS.table)
_DOMAIN = "SMB domain"


def digests(table: StoredTable[Any], value: Any) -> dict[str, bytes]:
    """Return a digest of each entry of a table, for the baseline."""
    entries = {
        n: e for kind in KINDS if kind.table is table for n, e in kind.entries(value).items()
    }
    if isinstance(value, smb.Table):
        entries[_DOMAIN] = value.domain
    return {name: digest(entry) for name, entry in entries.items()}


def merge(
    table: StoredTable[Any], base: Mapping[str, bytes] | None, theirs: Any, ours: Any
) -> tuple[Any, list[str], list[UnmergedChange]]:
    """Return the merged table, the changes that are carried over, and those that are listed.

    `base` has the digests at the promotion. Without them, all differences are only listed.
    """
    carried: list[str] = []
    listed: list[UnmergedChange] = []
    for kind in (kind for kind in KINDS if kind.table is table):
        there, here = kind.entries(theirs), kind.entries(ours)
        # New entries come last, because they are compared with the merged ones.
        for name in sorted(there.keys() | here.keys(), key=lambda n: (n not in (base or ()), n)):
            new, now = (digest(side[name]) if name in side else None for side in (there, here))
            old = None if base is None else base.get(name)
            if new == now or (base is not None and new == old):
                continue
            is_added = base is not None and old is now is None
            if is_added and (limited := _restriction(there[name], here.values())):
                here[name] = limited
                carried.append(f"the {name}, which restricts a wider one, is added")
                if limited != there[name]:
                    fact = "only its restrictions are added, not the options that it relaxed"
                    listed.append(unmerged(name, fact, kind.command))
            elif base is None or old is None or now is None:
                fact = "lacked it" if new is None else "had other settings" if now else "had it"
                listed.append(unmerged(name, f"the old primary {fact}", kind.command))
            elif new is None:
                del here[name]
                carried.append(f"the {name} stays removed")
            elif now == old:
                here[name] = there[name]
                carried.append(f"the change of the {name} is carried over")
            else:
                del here[name]
                listed.append(
                    unmerged(name, "both sites changed it, so it is removed", kind.command)
                )
        if kind is rights.NFS_EXPORTS and base is not None:
            here, lines = _limit_exports(base, here, there, kind.entries(ours))
            listed += lines
        ours = kind.with_entries(ours, here.values())
    return _merge_domain(base, theirs, ours, carried), carried, listed


def list_differences(table: StoredTable[Any], theirs: Any, ours: Any) -> Iterator[UnmergedChange]:
    """List every entry of any access table in which the sites differ."""
    for kind in (kind for kind in rights.ALL if kind.table is table):
        there, here = kind.entries(theirs), kind.entries(ours)
        for name in sorted(there.keys() | here.keys()):
            new, now = there.get(name), here.get(name)
            if new != now:
                fact = "lacked it" if new is None else "had other settings" if now else "had it"
                yield unmerged(name, f"the old primary {fact}", kind.command)


def _merge_domain(
    base: Mapping[str, bytes] | None, theirs: Any, ours: Any, carried: list[str]
) -> Any:
    before = base.get(_DOMAIN) if base and isinstance(ours, smb.Table) else None
    if before and digest(ours.domain) == before != digest(theirs.domain):
        carried.append(f"the change of the {_DOMAIN} is carried over")
        return replace(ours, domain=theirs.domain)
    return ours


def _limit_exports(
    base: Mapping[str, bytes], merged: dict[str, Any], *sides: dict[str, Any]
) -> tuple[dict[str, Any], list[UnmergedChange]]:
    """Take from the merged exports what either site has withdrawn, and list those that change."""
    exports = list(merged.values())
    for side in sides:
        now = {name: digest(one) for name, one in side.items()}
        exports = limit(exports, side.values(), (name for name, _ in base.items() ^ now.items()))
    kind, listed = rights.NFS_EXPORTS, []
    kept = {kind.name_of(one): one for one in exports}
    for name in sorted(n for n in merged | kept if merged.get(n) != kept.get(n)):
        outcome = "restricted" if name in kept else "removed"
        fact = f"it is {outcome}, because a site withdrew rights of some of its clients"
        listed.append(unmerged(name, fact, kind.command))
    return kept, listed


def _restriction(new: object, entries: Iterable[Any]) -> Export | None:
    """Return a new export without its grants, unless it only relaxes the one that it overrides."""
    if not isinstance(new, Export) or (old := applying_export(new, entries)) is None:
        return None
    limited = common_export(new, old)
    return limited if limited == new or common_export(old, new) != old else None


def digest(entry: object) -> bytes:
    """Return the value by which a baseline recognizes an entry."""
    return blake2b(b"" if entry is None else levels.pack(entry), digest_size=16).digest()


def unmerged(name: str, fact: str, command: str) -> UnmergedChange:
    """Return the line that lists an entry, with the `cfs` command that would change it."""
    protocol, noun, subject = name.split(" ", 2)
    reason = f"{fact}; check whether it is wanted, and see cfs {command}"
    return UnmergedChange(
        path=f"{protocol.lower()}-{noun}:{subject}".encode(), change=SETTING, reason=reason
    )
