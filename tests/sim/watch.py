"""Raft invariants that are checked continuously during a simulation.

* There is at most one leader per group and term.
* Every replica that ever applies an index of a group applies the same command.
* A node's applied state never falls behind the state that it flushed or acknowledged.

Runs with one site also check two rules whose breach would take a rare second fault to do harm:

* A vote or an acknowledgement is sent only once it is in the write-ahead log.
* A leader reads without a round trip only while no later leader exists.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from functools import partial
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
        self.checks_promises = False
        """Whether to check votes, acknowledgements and leader leases."""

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
                if self.checks_promises:
                    self._observe(machine.node.host)
                for number, group in machine.node.host.groups.items():
                    if group.is_leader:
                        node = machine.node.host.node
                        first = self.leaders.setdefault((number, group.term), node)
                        if first != node:
                            self.violate(f"group {number} term {group.term}: {first} and {node}")
            await trio.sleep(POLL_S)

    def _observe(self, host: Any) -> None:
        if "add" not in vars(host.outbox):
            host.outbox.add = partial(self._send, host, host.outbox.add)
        for group in host.groups.values():
            if "readable" not in vars(group):
                group.readable = partial(self._is_readable, group, group.readable)

    def _send(self, host: Any, send: Callable[[Any], None], message: Any) -> None:
        send(message)
        kind, group = type(message).__name__, host.groups.get(message.group)
        logged = host.log._live.get(message.group)
        if group is None or logged is None or logged.state.term > message.term:
            return
        if kind == "VoteReply" and message.granted:
            is_logged = (logged.state.term, logged.state.vote) == (message.term, message.receiver)
        elif kind == "AppendReply" and not message.rejected and message.index > group.commit:
            is_logged = bool(logged.spans) and logged.spans[-1].last >= message.index
        else:
            return
        if not is_logged:
            self.violate(f"node {host.node} has not logged what it promises in {message}")

    def _is_readable(self, group: Any, readable: Callable[[], bool]) -> bool:
        if not readable():
            return False
        for machine in self.cluster.metas():
            other = machine.node and machine.node.host.groups.get(group.group)
            if other and other.is_leader and other.term > group.term:
                self.violate(f"group {group.group} is read in term {group.term} of {other.term}")
        return True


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
