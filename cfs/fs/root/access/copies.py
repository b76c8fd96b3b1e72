"""Keeps a copy of the access tables on every storage node, for a metadata restore.

A backup has the rights of its own time, so a restore takes the newer tables from the storage nodes
(`cfs.fs.recovery.newer_state`). A copy is the msgpack of `AccessCopy`, wrapped under the master
key, so a storage node can neither read nor forge it. Revoked certificates are in the cluster map,
which a node stores before it confirms a copy. The copy has the valid ones, because a member that
joined or renewed after the backup could not be revoked without its record.

A command that changes a right returns when the storage nodes in service have the change, or after
`WAIT_S`. The worker reaches the others later.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.last_state import KeepAccess, Position
from cfs.core.api.methods import STORE_KEEP_ACCESS
from cfs.core.errors import CfsError, NotFound, Unavailable
from cfs.core.formats import UNREADABLE
from cfs.core.recoveries import ACCESS_SECRETS
from cfs.core.root import records
from cfs.core.root.records import CertificateRecord
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.runtime.vault import Vault
from cfs.net.periodic import run_periodically
from cfs.net.tasks import run_all
from cfs.net.workers import Worker

PERIOD_S = 2.0
CALL_TIMEOUT_S = 10.0
WAIT_S = 3.0
AT_ONCE = 32
RECORDS_PER_S = 500
"""The certificates are read again after one second for this many, so renewals cost little."""
CERTIFICATES_MAX = 100_000
"""The most certificates in a copy, the newest first: about 8 MiB."""
_PURPOSE = "access-copy"


class AccessCopy(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The access tables at one position of the root group."""

    position: Position
    secrets: dict[str, bytes]
    """The unwrapped secrets that `ACCESS_SECRETS` names, without those that were never written."""
    certificates: tuple[CertificateRecord, ...] = ()
    """The valid certificates of the members other than nodes."""


def open_copy(vault: Vault, wrapped: bytes) -> AccessCopy | None:
    """Decrypt a copy; return None if it is damaged, or has another master key."""
    try:
        return msgspec.msgpack.decode(vault.unwrap_blob(_PURPOSE, wrapped), type=AccessCopy)
    except (CfsError, *UNREADABLE):
        return None


class AccessCopies:
    """Sends the access tables to the storage nodes whenever they or the revocations change."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._replica = runtime.replica
        self._worker = Worker("access-copies")
        self._basis: object = None
        self._copy = KeepAccess(position=(0, 0)), b""
        self._holders: set[int] = set()
        """The nodes that have confirmed the current copy."""
        self._certificates: tuple[CertificateRecord, ...] = ()
        self._certificates_due = 0.0
        self._is_current = False
        """Whether the last pass has read the certificates, and found no node without the copy."""
        self._awaited: object = None
        """The basis for which a command has last waited."""
        self.feature = Feature(workers=[Duty(self._worker, self._run)], after_change=[self._flush])

    async def _run(self) -> None:
        self._certificates_due = 0.0
        await run_periodically(
            self._send,
            PERIOD_S,
            rests=lambda: self._is_current,
            worker=self._worker,
            failure_event="access_not_copied",
        )

    async def _flush(self) -> None:
        with trio.move_on_after(WAIT_S), suppress(CfsError):  # the command has taken effect
            if (basis := self._read_basis()) != self._awaited:
                try:
                    await self._send()
                finally:
                    self._awaited = basis

    def _read_basis(self) -> object:
        """Return a value that changes whenever a right does."""
        state = self._replica.state
        stored = [state.get(records.SECRET_PREFIX + name.encode()) for name in ACCESS_SECRETS]
        revoked = self._runtime.view.map.revoked
        return self._replica.require().term, stored, revoked

    def _read_certificates(self) -> None:
        recorded = admission.certificates(self._replica.state)
        now_ms = self._replica.earliest_ms()
        valid = [
            c
            for c in recorded
            if not c.revoked and c.expires_ms > now_ms and c.role not in (Role.META, Role.STORAGE)
        ]
        self._certificates = tuple(sorted(valid, key=lambda c: -c.expires_ms)[:CERTIFICATES_MAX])
        self._certificates_due = trio.current_time() + len(recorded) / RECORDS_PER_S

    async def _send(self) -> None:
        """Send the current copy to the nodes that lack it. Raises Unavailable if none has it."""
        if self._replica.require().level < levels.RECOVERIES:
            return
        if is_read := trio.current_time() >= self._certificates_due:
            self._read_certificates()
        if (basis := (self._read_basis(), self._certificates)) != self._basis:
            self._basis, self._copy, self._holders = basis, self._make_copy(), set()
        (request, payload), holders, failures = self._copy, self._holders, []

        async def send(node: int) -> None:
            try:
                await self._runtime.calls.call(
                    node, STORE_KEEP_ACCESS, request, payload, timeout_s=CALL_TIMEOUT_S
                )
            except CfsError as error:
                failures.append(error)
            else:
                holders.add(node)

        lacking = [
            node.node_id
            for node in self._runtime.view.map.nodes
            if node.role == Role.STORAGE and node.state not in (NodeState.DOWN, NodeState.OUT)
            if node.node_id not in holders
        ]
        self._is_current = is_read and not lacking
        await run_all(send, lacking, at_once=AT_ONCE)
        if failures and not holders:
            raise Unavailable(f"no storage node has the current access tables: {failures[0]}")

    def _make_copy(self) -> tuple[KeepAccess, bytes]:
        state, vault, secrets = self._replica.state, self._runtime.vault, {}
        for name in ACCESS_SECRETS:
            with suppress(NotFound):
                secrets[name] = vault.unwrap_named(state, name)
        position = records.get_counters(state).epoch, self._replica.require().applied
        copy = AccessCopy(position=position, secrets=secrets, certificates=self._certificates)
        packed = msgspec.msgpack.encode(copy)
        return KeepAccess(position=position), vault.wrap_named(_PURPOSE, packed)
