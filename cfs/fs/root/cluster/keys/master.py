"""The `master-key` job, which rotates the master key while the cluster runs.

A metadata node stores the current key (`master.key`) and, during a rotation, the next key
(`master.next`). Either can unwrap the root group's secrets.

1. The root leader creates the next key, and every running metadata node stores it durably, also
   in its mirror.
2. The root group's secrets are rewrapped, starting with the CA key.
3. Once the next key has unwrapped every secret for `SETTLE_S`, each node deletes the old key.

If the leader dies between any two steps, its successor continues with the key that it received or,
if nothing has been wrapped with that key yet, possibly with a new one. A node that was offline
finds that it cannot unwrap the secrets, and fetches the key from its peers.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio

from cfs.core.api.cluster import Node, NodeState
from cfs.core.api.methods import ROOT_MASTER
from cfs.core.api.root import MasterKeys
from cfs.core.errors import CfsError, Malformed, Refused, Unavailable
from cfs.core.kv import Reader
from cfs.core.root import commands, records
from cfs.core.root.sites import PLAIN
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.net.handlers import Context, Handler, handles
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import Calls, Entropy, Threads
from cfs.net.tasks import run_all
from cfs.net.workers import Worker
from cfs.net.wrapping import MASTER_KEY_BYTES

KIND = "master-key"
POLL_S = 1.0
SETTLE_S = 5.0
"""Delay before the old master key is deleted.

It exceeds the time for which an earlier root leader's entry, possibly wrapped with the old key, can
be in flight.
"""
CALL_S = 5.0
REWRAPS_AT_ONCE = 32
_OFFLINE = (NodeState.DOWN, NodeState.OUT)


def wrapped_secrets(kv: Reader) -> dict[str, bytes]:
    """Return the cluster's secrets that are encrypted under the master key, by name."""
    return {
        name: blob for name, blob in records.read_secrets(kv).items() if blob and name not in PLAIN
    }


def fingerprint(key: bytes) -> str:
    """Return a master key's fingerprint, as `cfs key split` shows it."""
    return hashlib.blake2b(key, digest_size=4).hexdigest()


class MasterKey:
    """Rotates the cluster's master key.

    `run` runs on every metadata node, and the job on the leader.
    """

    def __init__(
        self,
        *,
        node_directory: NodeDirectory,
        node_id: int,
        replica: RootReplica,
        vault: Vault,
        calls: Calls,
        entropy: Entropy,
        threads: Threads,
        mirror_files: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._node_directory = node_directory
        self._me = node_id
        self.worker = Worker("master-key")
        self._replica = replica
        self._vault = vault
        self._calls = calls
        self._entropy = entropy
        self._threads = threads
        self._mirror_files = mirror_files
        self._writing = trio.Lock()
        self._checked: Mapping[str, bytes] | None = None
        self._checked_at = 0
        """The log index at which the secrets were those in `_checked`."""
        self._rewrapped_since: float | None = None
        next_key = node_directory.next_master_key()
        vault.next_key = next_key if next_key != vault.master_key else b""
        self.kind = JobKind(
            name=KIND, run=self.replace, unit="secrets", key=lambda _spec: KIND, check=self._check
        )
        self.handlers: Mapping[str, Handler] = handles(ROOT_MASTER, self._exchange_keys)

    # --- every metadata node

    async def run(self) -> None:
        """Keep this node's master key up to date until cancelled."""
        await run_periodically(
            self.poll,
            POLL_S,
            wait_first=True,
            rests=lambda: not self._vault.next_key,
            tolerate=(CfsError, OSError),
            worker=self.worker,
            failure_event="master_key_again",
        )

    async def poll(self) -> None:
        """Fetch a missing master key from the peers, or delete the old key when it is due."""
        group = self._replica.group
        if group is None:
            return
        is_settled = self._rewrapped_since is None and self._checked is not None
        if is_settled and group.applied == self._checked_at:
            return
        secrets, applied = wrapped_secrets(group.state), group.applied
        if is_settled and secrets == self._checked:
            self._checked_at = applied
            return
        self._vault.forget_keys(secrets)
        unreadable = [
            n for n, blob in secrets.items() if self._vault.unwrapping_key(n, blob) is None
        ]
        if unreadable:
            await self._fetch_from_peers(unreadable[0], secrets[unreadable[0]])
            return
        self._checked, self._checked_at = secrets, applied
        next_key = self._vault.next_key
        if (
            not next_key
            or not secrets
            or any(self._vault.unwrapping_key(n, blob) != next_key for n, blob in secrets.items())
        ):
            self._rewrapped_since = None
            return
        now = trio.current_time()
        if self._rewrapped_since is None:
            self._rewrapped_since = now
        elif now - self._rewrapped_since >= SETTLE_S:
            await self._promote()

    async def _promote(self) -> None:
        """Make the next master key current and delete the old one."""
        async with self._writing:
            next_key = self._vault.next_key
            if not next_key:
                return
            await self._threads.run(self._node_directory.promote_master_key, next_key)
            self._vault.master_key, self._vault.next_key = next_key, b""
        self._rewrapped_since = None
        LOG.info("master_key_replaced", key=fingerprint(next_key))

    async def _fetch_from_peers(self, name: str, blob: bytes) -> None:
        """Fetch the key that unwraps a secret from another metadata node. Raises Unavailable."""
        for node in self._others():
            try:
                reply, _ = await self._calls.call(
                    node.node_id, ROOT_MASTER, MasterKeys(), timeout_s=CALL_S
                )
            except CfsError:
                continue
            for key in reply.keys:
                if self._vault.can_unwrap(key, name, blob):
                    await self._store_next(key)
                    return
        raise Unavailable(f"no reachable metadata node has the master key that unwraps {name}")

    async def _exchange_keys(
        self, _context: Context, request: MasterKeys, _payload: Any
    ) -> MasterKeys:
        """During master key rotation, store the new key from a peer and return this node's keys."""
        for key in request.keys:
            if len(key) != MASTER_KEY_BYTES:
                raise Malformed(f"a master key has {MASTER_KEY_BYTES} bytes, not {len(key)}")
            await self._store_next(key)
        vault = self._vault
        if request.alone and request.keys == (vault.next_key,) and self._replica.group is None:
            await self._promote()
        return MasterKeys(keys=tuple(key for key in (vault.master_key, vault.next_key) if key))

    async def _store_next(self, key: bytes) -> None:
        """Store the next master key durably.

        An existing next key is replaced only while nothing is wrapped with it; otherwise this
        raises Unavailable.
        """
        async with self._writing:
            vault = self._vault
            if key in (vault.master_key, vault.next_key):
                return
            if vault.next_key and (group := self._replica.group) is not None:
                secrets = wrapped_secrets(group.state)
                if any(vault.unwrapping_key(n, b) == vault.next_key for n, b in secrets.items()):
                    raise Unavailable("a master key rotation is already in progress")
            await self._threads.run(self._node_directory.write_next_master_key, key)
            if self._mirror_files is not None:
                await self._mirror_files()
            vault.next_key = key
            self._checked = None

    def _others(self) -> list[Node]:
        nodes = [r.node for r in self._replica.nodes()]
        return [n for n in nodes if n.is_meta_node and n.node_id != self._me]

    # --- the root leader

    def _check(self, _spec: dict[str, Any]) -> None:
        """Raise Refused during a CA rotation: the old CA's holder could fetch the new key."""
        state, version = self._replica.state, self._replica.cluster().authority
        issued = admission.certificates(state)
        outdated = {c.serial for c in issued if c.authority < version and not c.revoked}
        running = (r.node for r in self._replica.nodes() if r.node.state not in _OFFLINE)
        is_late = any(node.is_meta_node and node.serial in outdated for node in running)
        if is_late or self._vault.authority(state).others:
            raise Refused(
                "a CA rotation is unfinished, so the old CA would give access to the new master "
                "key: run cfs cluster rotate-ca first"
            )

    async def replace(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Run or resume the master key rotation job."""
        await self._replica.read()
        vault = self._vault
        if job.cursor.decode() != fingerprint(vault.master_key):
            if not vault.next_key:
                await self._store_next(self._entropy.random_bytes(MASTER_KEY_BYTES))
            new = vault.next_key
            context.advance(0, cursor=fingerprint(new).encode())
            context.message = "distributing the new key to every metadata node"
            await self._distribute(new)
            context.message = "rewrapping secrets"
            await self._rewrap(new, context)
        context.message = "waiting for every metadata node to delete the old key"
        while vault.next_key:  # noqa: ASYNC110 - until `run` promotes the key
            await trio.sleep(POLL_S)
        for node in self._up():
            while not await self._has_only_new(node):  # noqa: ASYNC110 - another process
                await trio.sleep(POLL_S)
        offline = [n.name for n in self._others() if n.state in _OFFLINE]
        return {"key": fingerprint(vault.master_key), "away": offline}

    def _up(self) -> list[Node]:
        return [n for n in self._others() if n.state not in _OFFLINE]

    async def _distribute(self, key: bytes) -> None:
        """Store the new master key on every running metadata node.

        Raises Unavailable, Refused.
        """
        nodes = self._up()
        for node in nodes:
            try:
                await self._calls.call(
                    node.node_id, ROOT_MASTER, MasterKeys(keys=(key,)), timeout_s=CALL_S
                )
            except Malformed as error:
                raise Refused(
                    f"{node.name} runs older software, which cannot rotate the master "
                    "key: upgrade it"
                ) from error
            except CfsError as error:
                raise Unavailable(f"{node.name} did not store the new key: {error}") from error
        voters = self._replica.require().config.voters
        holders = {self._me, *(n.node_id for n in nodes)}
        if 2 * len(holders.intersection(voters)) <= len(voters):
            raise Unavailable("half of the metadata nodes or more are down: start them")

    async def _rewrap(self, key: bytes, context: JobContext) -> None:
        vault = self._vault
        async with vault.changing:
            secrets = wrapped_secrets(await self._replica.read())
            context.total = len(secrets)

            async def rewrap(name: str) -> None:
                if vault.unwrapping_key(name, secrets[name]) != key:
                    blob = vault.rewrap(name, secrets[name], key)
                    await self._replica.propose(commands.PutSecret(name=name, blob=blob))
                context.advance(1)

            first = records.SECRET_CA  # after this one, all new secrets use the new key
            await rewrap(first)
            await run_all(rewrap, sorted(secrets.keys() - {first}), at_once=REWRAPS_AT_ONCE)

    async def _has_only_new(self, node: Node) -> bool:
        try:
            reply, _ = await self._calls.call(
                node.node_id,
                ROOT_MASTER,
                MasterKeys(keys=(self._vault.master_key,), alone=True),
                timeout_s=CALL_S,
            )
        except CfsError:
            return node.node_id not in {n.node_id for n in self._up()}
        return tuple(reply.keys) == (self._vault.master_key,)
