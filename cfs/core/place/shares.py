"""Computes how many placement groups each storage node should belong to.

Slots are divided by weight, within the failure domain limits; other units absorb what one cannot
take. Shares are rounded top-down, a unit's total before its parts, and rounded up where the load
already is. A node whose load is within rounding of its share therefore keeps all of it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from cfs.core.place.domains import Domains, Unit

_EPSILON = 1e-6
"""The floating-point tolerance for nodes' fractional shares of placement groups.

It is above rounding error and below any real fraction of a slot.
"""


def exact(domains: Domains, weights: Mapping[int, float], count: int) -> dict[int, float]:
    """Return each node's fair share of the memberships in `count` placement groups, unrounded."""
    shares = dict.fromkeys(domains.units, 0.0)
    _divide(domains.root, float(count * domains.length), weights, count, shares)
    return shares


def whole(
    domains: Domains, shares: Mapping[int, float], loads: Mapping[int, int], count: int
) -> dict[int, int]:
    """Round the nodes' fractional shares of placement groups to whole numbers."""
    result = dict.fromkeys(domains.units, 0)
    _round(domains.root, count * domains.length, shares, loads, count, result)
    return result


def _divide(
    unit: Unit, slots: float, weights: Mapping[int, float], count: int, shares: dict[int, float]
) -> None:
    if not unit.parts:
        total = sum(weights[n] for n in unit.nodes)
        for node in unit.nodes:
            shares[node] = slots * weights[node] / total
        return
    parts = list(unit.parts.values())
    level = 0.0  # slots for each unit of weight; rises until the parts take all of them
    while True:
        taken = [_taken(part, level, weights, count) for part in parts]
        left = slots - sum(slots for slots, _ in taken)
        slope = sum(weight for _, weight in taken)
        if left <= slots * _EPSILON**2 or slope <= 0:
            break
        level += left / slope
    for part, (took, _) in zip(parts, taken, strict=True):
        _divide(part, took, weights, count, shares)


def _taken(
    unit: Unit, level: float, weights: Mapping[int, float], count: int
) -> tuple[float, float]:
    """Return how many placement group slots a failure domain gets at a given load per weight.

    `level` is that load. Also returns the domain's weight that is not yet capped.
    """
    slots = weight = 0.0
    if unit.parts:
        for part in unit.parts.values():
            took, open_weight = _taken(part, level, weights, count)
            slots += took
            weight += open_weight
    else:
        weight = sum(weights[n] for n in unit.nodes)
        slots = level * weight
    most = float(unit.limit * count)
    return (most, 0.0) if slots >= most else (slots, weight)


def _round(
    unit: Unit,
    slots: int,
    shares: Mapping[int, float],
    loads: Mapping[int, int],
    count: int,
    result: dict[int, int],
) -> None:
    if not unit.parts:
        own = [(shares[n], loads[n], count * unit.capacity) for n in unit.nodes]
        result.update(zip(unit.nodes, _round_all(own, slots), strict=True))
        return
    parts = list(unit.parts.values())
    sums = [(*_sums(part, shares, loads), part.limit * count) for part in parts]
    for part, given in zip(parts, _round_all(sums, slots), strict=True):
        _round(part, given, shares, loads, count, result)


def _sums(unit: Unit, shares: Mapping[int, float], loads: Mapping[int, int]) -> tuple[float, int]:
    below = [_sums(part, shares, loads) for part in unit.parts.values()]
    below += [(shares[n], loads[n]) for n in unit.nodes]
    return sum(share for share, _ in below), sum(load for _, load in below)


def _round_all(wanted: Sequence[tuple[float, int, int]], slots: int) -> list[int]:
    """Round each node's fractional share up or down so that the shares sum to a given total.

    Each item is `(share, load, most)`, and the total is `slots`.
    """
    result = [int(share + _EPSILON) for share, _, _ in wanted]
    missing = slots - sum(result)
    open_ones = [n for n, (_, _, most) in enumerate(wanted) if result[n] < most]

    def priority(n: int) -> tuple[bool, bool, float, int]:
        share, load, _ = wanted[n]
        rest = share - result[n]
        return rest <= _EPSILON, load <= result[n], -rest, n

    for n in sorted(open_ones, key=priority)[: max(0, missing)]:
        result[n] += 1
    return result
