"""Condenses the problems into one line for each cause, for people to read.

One failed disk or node raises several problems, and each keeps its own kind, metric and alert. Here
the problem that names the failure stands for them, followed by their effects. An effect without a
cause, and any problem that is neither, keeps its own line.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cfs.core.api.cluster import ClusterMap, Node
from cfs.core.place.domains import machine_of
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.runtime.problems import CRITICAL, Cause, Effect, Problem

_WATERMARKS = (kinds.DISK_CRITICAL, kinds.DISK_FILLING)


def lines(cluster_map: ClusterMap, problems: Sequence[Problem]) -> dict[str, str]:
    """Return the lines for some problems, in their order, each with the name of its kind."""
    causes = [(p, p.link) for p in problems if isinstance(p.link, Cause)]
    roles = {cause.role for _, cause in causes}
    urgent_first = sorted(problems, key=lambda problem: problem.kind.severity != CRITICAL)
    effects = [p.link for p in urgent_first if isinstance(p.link, Effect) and p.link.role in roles]
    replaced: dict[str, str] = {}
    for group in _same_failures(cluster_map, causes):
        links = [cause for _, cause in group]
        outcomes = [effect.text for effect in effects if any(c.role == effect.role for c in links)]
        if links[0].disk and any(link.role for link in links):
            outcomes += [c.outlook for _, c in causes if c.node_id == links[0].node_id]
        replaced |= {problem: "" for problem, _ in group}
        replaced[group[0][0]] = _describe(cluster_map, group) + _meanwhile(outcomes)
    shown = (
        (replaced.get(problem, "") if isinstance(problem.link, Cause) else str(problem), problem)
        for problem in problems
        if problem.link not in effects
    )
    return {line: problem.kind.name for line, problem in shown if line}


def _same_failures(
    cluster_map: ClusterMap, causes: Sequence[tuple[Problem, Cause]]
) -> Iterator[list[tuple[Problem, Cause]]]:
    """Group the causes by drive, a lack of space by node, and nodes that are down by machine.

    The problems about a node's disks as a whole are left out if one of those disks is named.
    A missing disk also explains the node's lost fragments.
    """
    named = {cause.node_id for _, cause in causes if cause.disk and cause.role}
    lacking = {cause.node_id for problem, cause in causes if problem.kind == kinds.DISK_MISSING}
    groups: dict[object, list[tuple[Problem, Cause]]] = {}
    for problem, cause in causes:
        key: object = problem
        if cause.is_full:
            key = cause.node_id
        elif cause.disk:
            key = cause.node_id, cause.drive or cause.disk
        elif cause.node_id in (named | lacking if problem.kind == kinds.FRAGMENTS_LOST else named):
            continue
        elif problem.kind == kinds.NODE_DOWN and (node := cluster_map.node(cause.node_id)):
            key = machine_of(node)
        groups.setdefault(key, []).append((problem, cause))
    yield from groups.values()


def _describe(cluster_map: ClusterMap, group: Sequence[tuple[Problem, Cause]]) -> str:
    """Return the fact and the action for one failure."""
    if group[0][1].is_full:  # the watermarks come last, and begin with the fullest disk
        worst = next((p for p, _ in group if p.kind in _WATERMARKS), group[-1][0])
        count = len({cause.disk for _, cause in group if cause.disk})
        return f"{worst}; that node is short of space on {count} disks" if count > 1 else str(worst)
    if len(group) == 1 or group[0][1].disk:
        problem, cause = group[-1]  # a disk's last warning is about its present state
        others = ", ".join(sorted({other.disk for _, other in group} - {cause.disk}))
        return f"{problem}; also out of use on that drive: {others}" if others else str(problem)
    nodes: list[Node] = [n for _, cause in group if (n := cluster_map.node(cause.node_id))]
    names = " and ".join(f"{node.role} node {node.name}" for node in nodes)
    return f"{names} on {nodes[0].host} are down: start that machine or replace it"


def _meanwhile(outcomes: Sequence[str]) -> str:
    *others, last = list(dict.fromkeys(filter(None, outcomes))) or [""]
    return last and f"; meanwhile {', '.join(others)}{', and ' * bool(others)}{last}"
