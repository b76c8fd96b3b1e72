"""Carries the old primary's withdrawals in the tables of NFS, SMB and OIDC over at failback.

An entry that the old primary has removed is removed, and one that only it has changed is changed,
because a change may have narrowed it. If both sites have changed an entry, neither version is known
to be safe, so it is removed and listed. New entries are listed, except for an export that
restricts some clients of a wider one.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from hashlib import blake2b
from ipaddress import ip_network
from typing import Any

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import smb
from cfs.core.api.gateways import Export, Exports
from cfs.fs.root.access import rights
from cfs.fs.root.runtime.tables import StoredTable
from cfs.fs.root.sites.set_aside import SETTING, UnmergedChange

KINDS = tuple(kind for kind in rights.ALL if kind.table is not rights.S3_KEYS.table)
_DOMAIN = "SMB domain"
_SQUASHES = ("none", "root", "all")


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
            if base is not None and old is now is None and _restricts(there[name], here.values()):
                here[name] = there[name]
                carried.append(f"the {name}, which restricts a wider one, is added")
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
        ours = kind.with_entries(ours, here.values())
    before = base.get(_DOMAIN) if base and isinstance(ours, smb.Table) else None
    if before and digest(ours.domain) == before != digest(theirs.domain):
        ours = replace(ours, domain=theirs.domain)
        carried.append(f"the change of the {_DOMAIN} is carried over")
    return ours, carried, listed


def list_differences(table: StoredTable[Any], theirs: Any, ours: Any) -> Iterator[UnmergedChange]:
    """List every entry of any access table in which the sites differ."""
    for kind in (kind for kind in rights.ALL if kind.table is table):
        there, here = kind.entries(theirs), kind.entries(ours)
        for name in sorted(there.keys() | here.keys()):
            new, now = there.get(name), here.get(name)
            if new != now:
                fact = "lacked it" if new is None else "had other settings" if now else "had it"
                yield unmerged(name, f"the old primary {fact}", kind.command)


def exports_in_doubt(changed: Container[str], theirs: Exports, ours: Exports) -> list[str]:
    """Name our exports that may admit the clients of one that the other site has `changed`.

    These include the wider exports of the same directory, which apply in the absence of that one.
    """
    name_of = rights.NFS_EXPORTS.name_of
    doubts = [e for e in ours.exports if name_of(e) in changed and e not in theirs.exports]
    doubts += (
        e
        for e in theirs.exports
        if name_of(e) in changed and e not in ours.exports and _restricts(e, ours.exports)
    )
    return [name_of(e) for e in ours.exports if any(_covers(e, doubt) for doubt in doubts)]


def _covers(wide: Export, narrow: Export) -> bool:
    """Return whether an export is of the same directory as another, and has all its clients."""
    network, clients = ip_network(wide.network), ip_network(narrow.network)
    is_same = (wide.path, wide.volume) == (narrow.path, narrow.volume)
    return is_same and clients[0] in network and clients[-1] in network


def _restricts(new: object, entries: Iterable[Any]) -> bool:
    """Return whether an entry is an export that grants no more than the one that it overrides."""
    if not isinstance(new, Export):
        return False
    wider = {ip_network(e.network).prefixlen: e for e in entries if _covers(e, new)}
    if not wider:
        return False
    old: Export = wider[max(wider)]
    return (
        new.read_only >= old.read_only
        and new.insecure_ports <= old.insecure_ports
        and _SQUASHES.index(new.squash) >= _SQUASHES.index(old.squash)
    )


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
