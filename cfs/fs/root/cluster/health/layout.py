"""Reports how well the erasure profile, the weights and the stacks fit the machines and disks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from cfs.core.api.cluster import Profile
from cfs.core.place import planner, stacking
from cfs.core.place.planner import Target
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.conditions import join_names
from cfs.fs.root.cluster.health.supply import Supply
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.problems import Problem

UNUSED_SHARE = 0.1
"""The share of all space from which unused space is reported. Less may be rounding."""
SUGGESTED = (Profile(4, 2), Profile(2, 1), Profile(1, 1))


def notes(supplies: Sequence[Supply]) -> Iterator[Problem]:
    """Report what does not fit, without lowering the health."""
    for supply in supplies:
        yield from _unused_space(supply)
        yield from _needless_stacks(supply)
    if any(each.is_stacked or each.machines < each.width for each in supplies):
        yield from _shared_devices(supplies[0])
    yield from _safer_profile(supplies[0])


def _safer_profile(supply: Supply) -> Iterator[Problem]:
    """Suggest a profile that survives more disks, and no fewer machines."""
    if not supply.may_stack or supply.has_shared_file_systems:
        return
    parity, slots = supply.storage_class.profile.parity, list(supply.slots().values())
    machines = parity // max(supply.depths.values(), default=1)
    for profile in SUGGESTED:
        depth = stacking.least_depth(slots, profile.total)
        is_safer = profile.parity > parity and profile.parity // depth >= machines
        if is_safer and sum(slots) >= profile.total:
            name = f"{profile.data}+{profile.parity}"
            yield Problem(
                kinds.PROFILE_SAFER,
                f"the profile {name} fits this cluster, and survives more failed disks: run cfs "
                f"admin profile set {name}",
            )
            return


def _needless_stacks(supply: Supply) -> Iterator[Problem]:
    if not supply.is_stacked:
        return
    slots = planner.domains_of(supply.targets(), supply.width).slots
    whole = (members for members in supply.lists if slots.keys() >= set(members))
    if count := sum(any(members.count(n) > slots[n] for n in members) for members in whole):
        yield Problem(
            kinds.STACKS_DEEP,
            f"{count} placement groups{supply.in_class} have more fragments on one machine than "
            "necessary: follow the rebalance with cfs admin jobs, or run cfs admin rebalance",
        )


def _shared_devices(supply: Supply) -> Iterator[Problem]:
    for node_id, names in supply.shared_disks():
        yield Problem(
            kinds.DEVICE_SHARED,
            f"the disks {join_names(names)} of {supply.name_of(node_id)} are on one device, and "
            "count as one: give each a device of its own",
        )


def _unused_space(supply: Supply) -> Iterator[Problem]:
    """Report the space that would be left when the first node of a balanced cluster is full."""
    targets = [target for target in supply.targets() if target.weight]
    known = supply.sizes()
    sizes = {target.node_id: known.get(target.node_id, 0) for target in targets}
    if not targets or not all(sizes.values()):
        return
    allowed = UNUSED_SHARE * sum(sizes.values())
    unused = _unused(supply, targets, sizes)
    if sum(unused.values()) <= allowed:
        return
    by_size = [replace(target, weight=sizes[target.node_id]) for target in targets]
    unusable = _unused(supply, by_size, sizes)
    if sum(unused.values()) - sum(unusable.values()) > allowed:
        yield Problem(
            kinds.SPACE_UNUSED,
            f"{_describe(supply, unused)} will stay unused, because the weights do not match the "
            "disks: let them follow the disks with cfs node set NAME --auto-weight",
        )
    elif unusable:
        profile = supply.storage_class.profile
        yield Problem(
            kinds.SPACE_UNUSED,
            f"{_describe(supply, unusable)} cannot be used, because the profile "
            f"{profile.data}+{profile.parity} spreads all data over smaller machines or disks too: "
            "enlarge those, or add more",
        )


def _unused(supply: Supply, targets: list[Target], sizes: Mapping[int, int]) -> dict[int, float]:
    shares = planner.quotas(targets, supply.width, 1)
    stored = min(
        sizes[node_id] * supply.usable_share(node_id) / share
        for node_id, share in shares.items()
        if share
    )
    left = {node_id: size - stored * shares[node_id] for node_id, size in sizes.items()}
    return {node_id: size for node_id, size in left.items() if size > sizes[node_id] / 100}


def _describe(supply: Supply, unused: Mapping[int, float]) -> str:
    names = map(supply.name_of, sorted(unused, key=lambda node_id: -unused[node_id]))
    return f"{amount(round(sum(unused.values())))} of {join_names(names)}{supply.in_class}"
