"""End-of-run checks: linearizable histories, identical replicas, a consistent namespace.

The checks only read and repair nothing. They return violations as strings for the runner.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import stat
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from cfs.core.errors import CfsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import keys, read
from cfs.core.meta.records import ENTRIES, INODE
from tests.sim.history import History, Op
from tests.sim.linear import Undecided, explain
from tests.sim.models import TreeModel
from tests.sim.next_version import NOTE_PREFIX
from tests.sim.sketch import explain_file

ROOT_INO = 1

Solve = Callable[[Sequence[Op]], list[Op] | None]
"""Returns a linearization of an object's operations, or None if there is none."""


def histories(
    history: History, bases: tuple[int, ...], *, brief: bool = False
) -> tuple[list[str], int, int]:
    """Linearize each object's history; return (violations, operations checked, undecided).

    `brief` skips the search for the first inconsistent result.
    """
    violations: list[str] = []
    checked = undecided = 0
    tree = TreeModel(bases)
    explain_tree = functools.partial(explain, initial=tree.initial, step=tree.step)
    for name, ops in sorted(history.by_object().items()):
        solve: Solve = explain_tree if name == "tree" else explain_file
        try:
            order = solve(ops)
        except Undecided:
            undecided += 1
            continue
        if order is None:
            why = "" if brief else shortest(ops, solve)
            violations.append(f"{name}: its {len(ops)} operations are not linearizable{why}")
        checked += len(ops)
    return violations, checked, undecided


def shortest(ops: list[Any], solve: Solve) -> str:
    """Describe the first non-linearizable result and the operations before it."""
    ops = sorted(ops, key=lambda op: (op.ret, op.index))
    low, high = 0, len(ops)
    while high - low > 1:
        middle = (low + high) // 2
        try:
            fits = solve(_upto(ops, middle)) is not None
        except Undecided:
            return ""
        low, high = (middle, high) if fits else (low, middle)
    listing = "\n    ".join(
        str(op) for op in sorted(ops, key=lambda o: o.invoke) if op.invoke <= ops[high - 1].ret
    )
    return f"; the first that does not fit: {ops[high - 1]}\n    " + listing


def _upto(ops: list[Any], count: int) -> list[Any]:
    """Cut a recorded history to its first `count` operations, plus the writes then in flight."""
    last = ops[count - 1].ret if count else 0.0
    strict = ops[:count]
    later = [op for op in ops[count:] if op.invoke <= last and op.changes]
    import dataclasses  # noqa: PLC0415

    return strict + [dataclasses.replace(op, optional=True, before=None) for op in later]


def locks(held: list[tuple[int, str, float, float]]) -> list[str]:
    """Check that no two clients held the same exclusive lock at once."""
    violations = []
    by_file: dict[int, list[tuple[float, float, str]]] = defaultdict(list)
    for ino, client, began, until in held:
        by_file[ino].append((began, until, client))
    for ino, intervals in by_file.items():
        intervals.sort()
        for (_, until, holder), (began, _, other) in itertools.pairwise(intervals):
            if began < until and holder != other:
                violations.append(
                    f"lock of {ino}: {holder} held it until {until:.4f}, {other} from {began:.4f}"
                )
    return violations


def replicas(cluster: Any) -> list[str]:
    """Check that state digests agree between replicas at one log index, and with stored state."""
    violations = []
    digests: dict[tuple[int, int], dict[bytes, list[str]]] = defaultdict(lambda: defaultdict(list))
    for machine in cluster.metas():
        if machine.node is None:
            violations.append(f"{machine.name} is down at the end")
            continue
        for number, group in machine.node.host.groups.items():
            digests[number, group.applied][group.digest].append(machine.name)
            try:
                snapshot = machine.life.version.module("cfs.fs.meta.state.snapshot")
                snapshot.check_digest(machine.node.store, number)
            except CfsError as error:
                if not machine.corrupted:  # unread corruption is left to scrub
                    violations.append(f"{machine.name}: {error}")
    for (group, index), by_digest in digests.items():
        if len(by_digest) > 1:
            violations.append(
                f"group {group} at {index}: replicas differ: {sorted(by_digest.values())}"
            )
    return violations


def notes(cluster: Any, taken: dict[tuple[int, bytes], bytes]) -> list[str]:
    """Check that no acknowledged write of a record type added by a simulated upgrade was lost.

    See `next_version`.
    """
    violations = []
    shard_leaders = leaders(cluster)
    for (shard, name), text in taken.items():
        value = shard_leaders[shard].state.get(NOTE_PREFIX + name)
        if value is None or text not in value:
            violations.append(f"shard {shard} has lost note {name!r}: {value!r}")
    return violations


def leaders(cluster: Any) -> dict[int, Any]:
    """Return the leader replica of each shard."""
    by_shard = {}
    for machine in cluster.metas():
        if machine.node is not None:
            for number, group in machine.node.host.groups.items():
                if number and group.is_leader and group.ready:
                    by_shard[number - 1] = group
    return by_shard


def unsettled(cluster: Any) -> str | None:
    """Describe the work still pending in the shards; None at quiescence."""
    shard_leaders = leaders(cluster)
    if len(shard_leaders) < cluster.shape.shards:
        return "a leader"
    for shard, group in shard_leaders.items():
        if read.open_transactions(group.state):
            return f"transactions in shard {shard}"
        if read.orphans(group.state, 0, 1):
            return f"orphans in shard {shard}"
        if read.totals(group.state).doomed:
            return f"truncated files in shard {shard}"
    return None


async def end_parked_with_orphans(cluster: Any) -> None:
    """End the silent sessions whose records keep an unlinked inode, as an operator would.

    A machine that has lost power otherwise keeps its unlinked files for a week.
    """
    parked = set()
    for group in leaders(cluster).values():
        for session, record in read.sessions(group.state).items():
            inodes = (group.state.get(keys.inode(ino)) for ino in record.pins)
            if record.open and any(value and not INODE.decode(value).nlink for value in inodes):
                parked.add(session)
    for session in sorted(parked):
        with contextlib.suppress(CfsError):
            await cluster.operator.command("session_end", session=session)


def tree(cluster: Any) -> list[str]:
    """Check that directory entries point to inodes, counts are exact, and there is one tree."""
    violations: list[str] = []
    inodes: dict[int, Any] = {}
    names: dict[int, list[tuple[int, bytes, int]]] = defaultdict(list)
    links: Counter[int] = Counter()
    for shard, group in sorted(leaders(cluster).items()):
        state = group.state
        own = 0
        allocated = 0
        for key, value in state.scan(b"i", b"j"):
            ino = keys.number_at(key, 1)
            inode = INODE.decode(value)
            own += 1
            inodes[ino] = inode
            if stat.S_ISREG(inode.mode):
                allocated += inode.allocated
            if shard_of(Ino(ino)) != shard:
                violations.append(f"inode {ino} lies in shard {shard}")
        for key, value in state.scan(b"d", b"e"):
            parent = keys.number_at(key, 1)
            for slot in ENTRIES.decode(value).slots:
                names[parent].append((slot.ino, slot.name, slot.kind))
                links[slot.ino] += 1
        totals = read.totals(state)
        if totals.inodes != own:
            violations.append(f"shard {shard} counts {totals.inodes} inodes and has {own}")
        if totals.logical_bytes != allocated:
            violations.append(f"shard {shard} counts {totals.logical_bytes} bytes, has {allocated}")
        if totals.locks:
            violations.append(f"shard {shard} has {totals.locks} locks of transactions left")
    for parent, entries in names.items():
        if parent not in inodes:
            violations.append(f"entries of directory {parent}, which is not there")
            continue
        if inodes[parent].size != len(entries):
            violations.append(
                f"directory {parent} counts {inodes[parent].size}, has {len(entries)}"
            )
        for ino, name, kind in entries:
            if ino not in inodes:
                violations.append(
                    f"name {name!r} in {parent} leads to inode {ino}, which is not there"
                )
            elif stat.S_IFMT(inodes[ino].mode) != kind:
                violations.append(f"name {name!r} in {parent} has another kind than inode {ino}")
    for ino, inode in inodes.items():
        if stat.S_ISDIR(inode.mode):
            below = sum(kind == stat.S_IFDIR for _, _, kind in names[ino])
            if inode.nlink != 2 + below:
                violations.append(f"directory {ino} has nlink {inode.nlink}, not {2 + below}")
            if ino != ROOT_INO:
                if links[ino] != 1:
                    violations.append(f"directory {ino} has {links[ino]} names")
                elif not any(i == ino for i, _, _ in names[inode.parent]):
                    violations.append(f"directory {ino} is not in its parent {inode.parent}")
                if not _reaches_root(inodes, ino):
                    violations.append(f"directory {ino} is in a cycle or cut off")
        elif inode.nlink != links[ino]:
            violations.append(f"inode {ino} has nlink {inode.nlink} and {links[ino]} names")
    return violations


def _reaches_root(inodes: dict[int, Any], ino: int) -> bool:
    for _ in range(len(inodes)):
        if ino == ROOT_INO:
            return True
        inode = inodes.get(ino)
        if inode is None:
            return False
        ino = inode.parent
    return False
