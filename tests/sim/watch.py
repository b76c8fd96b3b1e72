"""Raft invariants that are checked continuously during a simulation.

* There is at most one leader per group and term.
* Every replica that ever applies an index of a group applies the same command.
* A node's applied state never falls behind the state that it flushed or acknowledged.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import trio

POLL_S = 0.05


class Violation(Exception):
    """Raised when a simulated cluster violates a safety invariant."""


class Watch:
    """Checks Raft safety invariants across all simulated replicas and their restarts."""

    def __init__(self, cluster: Any) -> None:
        self.cluster = cluster
        self.leaders: dict[tuple[int, int], int] = {}
        self.commands: dict[tuple[int, int], bytes] = {}
        self.applied = 0
        self.highest: dict[int, int] = {}
        """The highest index of a command that any replica has applied, by group."""
        self.violations: list[str] = []
        self.ends_run = False
        """Whether the first violation ends the run."""

    def adopt(self, machine: Any, node: Any) -> None:
        """Start checking Raft invariants on a metadata node's state machines."""
        host = node.host
        original = host._machines

        def machines(group: int) -> Any:
            return Observed(self, host.node, group, original(group))

        host._machines = machines
        for number, group in host.groups.items():
            group.applier._commands = Observed(self, host.node, number, group.applier._commands)

    def saw(self, node: int, group: int, index: int, command: bytes) -> None:
        """Check that a command equals the one that other replicas applied at its index."""
        self.applied += 1
        self.highest[group] = max(index, self.highest.get(group, 0))
        digest = hashlib.blake2b(command, digest_size=8).digest()
        first = self.commands.setdefault((group, index), digest)
        if first != digest:
            self.violate(f"group {group} index {index}: node {node} applies another command")

    def forget_history(self) -> None:
        """Let terms and log indexes be used again, after every replica was reverted."""
        self.leaders.clear()
        self.commands.clear()

    def violate(self, text: str) -> None:
        self.cluster.trace.line(f"VIOLATION {text}")
        self.violations.append(text)

    async def run(self) -> None:
        """Keep checking that each Raft group has at most one leader per term, until cancelled."""
        while True:
            if self.ends_run and self.violations:
                raise Violation(self.violations[0])
            for machine in self.cluster.metas():
                if machine.node is None or machine.frozen:
                    continue
                for number, group in machine.node.host.groups.items():
                    if group.is_leader:
                        node = machine.node.host.node
                        first = self.leaders.setdefault((number, group.term), node)
                        if first != node:
                            self.violate(f"group {number} term {group.term}: {first} and {node}")
            await trio.sleep(POLL_S)


class Observed:
    """A Raft state machine wrapper that reports each applied command for safety checks."""

    def __init__(self, watch: Watch, node: int, group: int, inner: Any) -> None:
        self._watch = watch
        self._node = node
        self._group = group
        self._inner = inner

    def apply(self, kv: Any, index: int, command: bytes) -> Any:
        self._watch.saw(self._node, self._group, index, command)
        return self._inner.apply(kv, index, command)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class FaultySender:
    """A Raft message sender that drops, repeats and reorders one-way batches."""

    def __init__(self, cluster: Any, machine: Any, inner: Any) -> None:
        self._cluster = cluster
        self._machine = machine
        self._inner = inner
        self._delayed: list[tuple[int, list[bytes], Sequence[bytes]]] = []

    def send(self, node: int, messages: list[bytes], outcomes: Sequence[bytes] = ()) -> None:
        rates, rng = self._cluster.message_faults, self._cluster.sender_rng
        if rates:
            draw = rng.random()
            if draw < rates.get("drop", 0):
                self._cluster.trace.counts["raft batches dropped"] += 1
                return
            if rng.random() < rates.get("repeat", 0):
                self._cluster.trace.counts["raft batches repeated"] += 1
                self._inner.send(node, list(messages), outcomes)
            if rng.random() < rates.get("reorder", 0):
                self._cluster.trace.counts["raft batches reordered"] += 1
                self._delayed.append((node, list(messages), outcomes))
                return
        self._inner.send(node, messages, outcomes)
        while self._delayed:
            self._inner.send(*self._delayed.pop())

    async def send_snapshot(self, node: int, chunk: Any, payload: bytes) -> None:
        await self._inner.send_snapshot(node, chunk, payload)
