"""Reads what the stored data is known to lack, apart from the fragments of absent nodes.

The sources are the open findings, and the record of data that still has an earlier profile.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cfs.core.kv import Reader
from cfs.core.root import findings, nodes
from cfs.core.root.findings import FindingState


class Shortfalls(msgspec.Struct, frozen=True, kw_only=True):
    """The known losses, damaged fragments and weaker encodings of a cluster."""

    lost: frozenset[bytes] = frozenset()
    """The segments that cannot be read, unless an administrator has accepted their loss."""
    accepted: frozenset[bytes] = frozenset()
    has_unlisted: bool = False
    """Whether more segments are lost than the findings can list."""
    is_storage_at_fault: bool = False
    """Whether some of these losses cannot be a tenant's own work; see `findings.IN_VOLUME`."""
    damaged: Mapping[bytes, frozenset[int]] = {}
    """For each of the other segments, the nodes whose fragment of it has an open finding."""
    faults: Mapping[bytes, frozenset[tuple[int, int]]] = {}
    """The same fragments as (node, index), because a node can have several."""
    parities: Mapping[int, int] = {}
    """The lowest parity of the earlier profiles that data may still have, by storage class."""
    widths: Mapping[int, tuple[int, int]] = {}
    """The positions that hold such data, in the groups unchanged since an epoch, if known."""


NONE = Shortfalls()


def read_shortfalls(kv: Reader) -> Shortfalls:
    """Read the shortfalls from the state of the root group."""
    stored = findings.read_findings(kv)
    unresolved = [f for f in stored if f.state == FindingState.OPEN]
    lost = {f.segment for f in unresolved if f.kind == findings.LOSS}
    accepted = {
        f.segment for f in stored if (f.kind, f.state) == (findings.LOSS, FindingState.ACCEPTED)
    }
    given_up = lost | accepted
    faults: dict[bytes, frozenset[tuple[int, int]]] = {}
    for finding in unresolved:
        segment = finding.segment
        if (node := findings.holder_of(finding)) and segment not in given_up:
            faults[segment] = faults.get(segment, frozenset()) | {(node, finding.index)}
    return Shortfalls(
        lost=frozenset(lost - {b""}),
        accepted=frozenset(accepted),
        has_unlisted=b"" in lost,
        is_storage_at_fault=any(
            f.kind == findings.LOSS and f.where != findings.IN_VOLUME for f in unresolved
        ),
        damaged={name: frozenset(node for node, _ in found) for name, found in faults.items()},
        faults=faults,
        widths=nodes.earlier_widths(kv),
        parities=nodes.earlier_parities(kv),
    )
