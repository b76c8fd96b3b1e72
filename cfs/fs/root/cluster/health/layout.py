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
FOR_TWO_MACHINES = Profile(2, 2)
"""A profile that is worth its space only if the data survives no machine yet, and then would."""
SUGGESTED = (Profile(4, 2), Profile(2, 1), FOR_TWO_MACHINES, Profile(1, 1))
FILLED_SHARE = 0.8
"""The share of the disks that the present data may take in a suggested profile."""


def notes(supplies: Sequence[Supply]) -> Iterator[Problem]:
    """Report what does not fit, without lowering the health."""
    for supply in supplies:
        yield from _unused_space(supply)
        yield from _needless_stacks(supply)
    if any(each.is_stacked or each.machines < max(2, each.width) for each in supplies):
        yield from _shared_devices(supplies[0])
    yield from _safer_profile(supplies[0])


def _safer_profile(supply: Supply) -> Iterator[Problem]:
    """Suggest a profile that survives more machines or more disks, and no fewer of either."""
    if not supply.may_stack or supply.has_shared_file_systems:
        return
    present, slots = supply.storage_class.profile, list(supply.slots().values())
    depth = min(supply.least_depth(), max(supply.depths.values(), default=1))
    machines = present.parity // depth
    safer: dict[Profile, bool] = {}
    for profile in SUGGESTED:
        fits = sum(slots) >= profile.total and supply.fill_with(profile) <= FILLED_SHARE
        gain = profile.parity // stacking.least_depth(slots, profile.total) - machines
        if not fits or gain < 0 or profile.parity < present.parity:
            continue
        if profile == FOR_TWO_MACHINES and (machines or not gain):
            continue
        if gain or profile.parity > present.parity:
            safer[profile] = gain > 0
    if safer:
        best = max(safer, key=safer.__getitem__)
        name, units = f"{best.data}+{best.parity}", "machines" if safer[best] else "disks"
        yield Problem(
            kinds.PROFILE_SAFER,
            f"the profile {name} fits this cluster, and survives more failed {units}: run cfs "
            f"admin profile set {name}",
        )


def _needless_stacks(supply: Supply) -> Iterator[Problem]:
    if not supply.is_stacked:
        return
    domains = planner.domains_of(supply.targets(), supply.width)
    slots, full = domains.slots, supply.full_nodes()
    whole = (members for members in supply.lists if slots.keys() >= set(members))
    deep = [members for members in whole if any(members.count(n) > slots[n] for n in members)]
    if not deep or domains.length < supply.width:
        return
    wanted = {node for members in deep for node in slots if members.count(node) < slots[node]}
    advice = "follow the rebalance with cfs admin jobs, or run cfs admin rebalance"
    if wanted <= full:
        advice = f"add disks to {join_names(map(supply.name_of, sorted(wanted)))}, or delete data"
    yield Problem(
        kinds.STACKS_DEEP,
        f"{len(deep)} placement groups{supply.in_class} have more fragments on one machine than "
        f"necessary: {advice}",
    )


def _shared_devices(supply: Supply) -> Iterator[Problem]:
    for node_id, names in supply.shared_disks():
        yield Problem(
            kinds.DEVICE_SHARED,
            f"the disks {join_names(names)} of {supply.name_of(node_id)} are on one device, and "
            "count as one: give each a device of its own",
        )
    for node_id, names in supply.unknown_disks():
        yield Problem(
            kinds.DRIVES_UNKNOWN,
            f"the drives under {join_names(names)} of {supply.name_of(node_id)} are unknown, so "
            "one failure may take several disks: list each disk's drives in its file cfs-drives",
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
