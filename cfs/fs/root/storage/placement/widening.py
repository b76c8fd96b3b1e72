"""Decides when the lists of a storage class may name a node more than once.

Stacks can survive fewer machine failures than the copies that clients write to short lists. So they
begin automatically only where no data can lose protection, and otherwise when an operator sets a
profile. See `cfs.core.place.stacking`.
"""

from __future__ import annotations

from collections import Counter

from cfs.core.errors import Refused
from cfs.core.place import stacking
from cfs.fs.root.cluster.health.supply import Supply


def begins_automatically(supply: Supply, *, written: bool) -> bool:
    """Return whether the placer may assign a node several positions without being asked."""
    parity = supply.storage_class.profile.parity
    if not supply.may_stack:
        return False
    if not written:
        return supply.machines <= parity or supply.least_depth() <= parity
    return supply.is_stacked or all(len(members) <= parity for members in supply.lists)


def needs_stacks(wanted: Supply, present: Supply) -> bool:
    """Return whether a new profile needs stacks, and the disks allow them.

    `present` has the lists that protect the data now. Raises Refused if stacks would be unsafe.
    """
    profile = wanted.storage_class.profile
    if not wanted.machines < profile.total <= sum(wanted.slots().values()):
        return False
    subject = (
        f"the profile {profile.data}+{profile.parity} needs {profile.total} failure domains, or "
        f"{wanted.least_depth()} fragments on one machine"
    )
    if not wanted.may_stack:
        raise Refused(
            f"{subject}: first start the storage nodes that are down, and finish any upgrade "
            "(cfs status)"
        )
    if wanted.least_depth() > profile.parity and _survives_a_machine(present):
        raise Refused(
            f"{subject}, and the data would no longer survive the loss of a machine: choose more "
            "parity or fewer data fragments, or add storage nodes first"
        )
    return True


def _survives_a_machine(supply: Supply) -> bool:
    parity = supply.storage_class.profile.parity
    return all(
        stacking.nodes_survived(Counter(members), min(parity, len(members) - 1)) > 0
        for members in supply.lists
    )
