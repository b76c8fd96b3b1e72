"""Another master key takes the place of the one in force, while the cluster runs: `master-key`.

A metadata node keeps the key in force (`master.key`) and, for a while, the one that follows
(`master.next`). Both open what the root group keeps wrapped.

    1. the root leader makes the next key, and every metadata node that is up keeps it durably
    2. what the root group keeps is wrapped anew, secret by secret, the authority's first
    3. once everything has been open to the next key for `SETTLE_S`, a node gives the old one up

A leader that dies between any two steps is followed by one that goes on with the key it was given,
or, where nothing was wrapped with that yet, with another. A node that was away finds that it cannot
open what the root group keeps, and asks the others.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import structlog
import trio

from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.api.root import MasterKeys
from cfs.core.errors import CfsError, Malformed, Refused, Unavailable
from cfs.core.kv import Reader
from cfs.core.root import commands, records
from cfs.core.root.sites import PLAIN
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.root.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.keys.vault import Vault
from cfs.fs.root.replica import RootReplica
from cfs.net.handlers import Context, Handler
from cfs.net.ports import Calls, Entropy, Threads
from cfs.net.wrapping import MASTER_KEY_BYTES

_LOG = structlog.get_logger()

KIND = "master-key"
LOOK_S = 1.0
SETTLE_S = 5.0
"""Longer than an entry of an earlier root leader can be on its way: it may be wrapped as before."""
CALL_S = 5.0
_AWAY = (NodeState.DOWN, NodeState.OUT)


def wrapped_secrets(kv: Reader) -> dict[str, bytes]:
    """Read what the root group keeps wrapped, by name."""
    return {
        name: blob for name, blob in records.read_secrets(kv).items() if blob and name not in PLAIN
    }


def mark(key: bytes) -> str:
    """Name a master key without telling it, as `cfs key split` does."""
    return hashlib.blake2b(key, digest_size=4).hexdigest()


class MasterKey:
    """This node's part, and the job. `run` is for every metadata node."""

    def __init__(
        self, *, home: NodeDirectory, node_id: int, replica: RootReplica, vault: Vault,
        calls: Calls, entropy: Entropy, threads: Threads,
    ) -> None:  # fmt: skip
        self._home = home
        self._me = node_id
        self._replica = replica
        self._vault = vault
        self._calls = calls
        self._entropy = entropy
        self._threads = threads
        self._writing = trio.Lock()
        self._looked_at: Mapping[str, bytes] | None = None
        self._open_since: float | None = None
        following = home.next_master_key()
        vault.following = following if following != vault.master_key else b""
        vault.state = lambda: None if replica.group is None else replica.group.state
        self.kind = JobKind(name=KIND, run=self.replace, unit="secrets", key=lambda _spec: KIND)
        self.handlers: Mapping[str, Handler] = {"root.master": self._hand_over}

    # --- every metadata node

    async def run(self) -> None:
        """Give the old key up in its time; ask the others when ours opens nothing. For ever."""
        while True:
            await trio.sleep(LOOK_S)
            try:
                await self.look()
            except (CfsError, OSError) as error:
                _LOG.info("master_key_again", error=str(error))

    async def look(self) -> None:
        """Look once."""
        group = self._replica.group
        if group is None:
            return
        secrets = wrapped_secrets(group.state)
        if self._open_since is None and secrets == self._looked_at:
            return
        closed = [n for n, blob in secrets.items() if self._vault.opener(n, blob) is None]
        if closed:
            await self._ask_others(closed[0], secrets[closed[0]])
            return
        self._looked_at = secrets
        following = self._vault.following
        if not following or not secrets or any(
            self._vault.opener(n, blob) != following for n, blob in secrets.items()
        ):  # fmt: skip
            self._open_since = None
            return
        now = trio.current_time()
        if self._open_since is None:
            self._open_since = now
        elif now - self._open_since >= SETTLE_S:
            await self._promote()

    async def _promote(self) -> None:
        """Give the old key up."""
        async with self._writing:
            following = self._vault.following
            if not following:
                return
            await self._threads.run(self._home.promote_master_key)
            self._vault.master_key, self._vault.following = following, b""
        self._open_since = None
        _LOG.info("master_key_replaced", key=mark(following))

    async def _ask_others(self, name: str, blob: bytes) -> None:
        """Have a key that opens a secret from another metadata node. Raises Unavailable."""
        for node in self._others():
            try:
                reply, _ = await self._calls.call(
                    node.node_id, "root.master", MasterKeys(), timeout_s=CALL_S
                )
            except CfsError:
                continue
            for key in reply.keys:
                if self._vault.opens(key, name, blob):
                    await self._keep(key)
                    return
        raise Unavailable(f"no metadata node that answers has the master key that opens {name}")

    async def _hand_over(self, _context: Context, request: MasterKeys, _payload: Any) -> MasterKeys:
        """Keep a key that is to follow; give those that are here."""
        for key in request.keys:
            if len(key) != MASTER_KEY_BYTES:
                raise Malformed(f"a master key has {MASTER_KEY_BYTES} bytes, not {len(key)}")
            await self._keep(key)
        vault = self._vault
        if request.alone and request.keys == (vault.following,) and self._replica.group is None:
            await self._promote()
        return MasterKeys(keys=tuple(key for key in (vault.master_key, vault.following) if key))

    async def _keep(self, key: bytes) -> None:
        """Keep a key beside the one in force, durably. Raises Unavailable while another is needed.

        One that follows is given up for another only as long as nothing is wrapped with it.
        """
        async with self._writing:
            vault = self._vault
            if key in (vault.master_key, vault.following):
                return
            if vault.following and (group := self._replica.group) is not None:
                secrets = wrapped_secrets(group.state)
                if any(vault.opener(n, b) == vault.following for n, b in secrets.items()):
                    raise Unavailable("the master key is being replaced by another already")
            await self._threads.run(self._home.write_next_master_key, key)
            vault.following = key
            self._looked_at = None

    def _others(self) -> list[Node]:
        nodes = [r.node for r in self._replica.nodes()]
        return [n for n in nodes if n.role == Role.META and n.node_id != self._me]

    # --- the root leader

    async def replace(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Carry the job out, or go on with it."""
        await self._replica.read()
        vault = self._vault
        if job.cursor.decode() != mark(vault.master_key):
            if not vault.following:
                await self._keep(self._entropy.random_bytes(MASTER_KEY_BYTES))
            new = vault.following
            context.advance(0, cursor=mark(new).encode())
            context.message = "handing the new key to every metadata node"
            await self._hand_out(new)
            context.message = "wrapping secrets anew"
            await self._wrap_anew(new, context)
        context.message = "waiting until every metadata node has given the old key up"
        while vault.following:  # noqa: ASYNC110 - until `look` is content
            await trio.sleep(LOOK_S)
        for node in self._up():
            while not await self._has_only_new(node):  # noqa: ASYNC110 - another process
                await trio.sleep(LOOK_S)
        away = [n.name for n in self._others() if n.state in _AWAY]
        return {"key": mark(vault.master_key), "away": away}

    def _up(self) -> list[Node]:
        return [n for n in self._others() if n.state not in _AWAY]

    async def _hand_out(self, key: bytes) -> None:
        """Have every metadata node that is up keep the key. Raises Unavailable, Refused."""
        nodes = self._up()
        for node in nodes:
            try:
                await self._calls.call(
                    node.node_id, "root.master", MasterKeys(keys=(key,)), timeout_s=CALL_S
                )
            except Malformed as error:
                raise Refused(
                    f"{node.name} runs older software, which knows one master key only: upgrade it"
                ) from error
            except CfsError as error:
                raise Unavailable(f"{node.name} has not taken the new key: {error}") from error
        voters = self._replica.require().config.voters
        have = {self._me, *(n.node_id for n in nodes)}
        if 2 * len(have.intersection(voters)) <= len(voters):
            raise Unavailable("half of the metadata nodes or more are down: start them")

    async def _wrap_anew(self, key: bytes, context: JobContext) -> None:
        vault = self._vault
        async with vault.changing:
            secrets = wrapped_secrets(await self._replica.read())
            context.total = len(secrets)
            first = records.SECRET_CA  # whatever is wrapped from then on is wrapped with that key
            for name in sorted(secrets, key=lambda name: (name != first, name)):
                if vault.opener(name, secrets[name]) != key:
                    blob = vault.wrap_anew(name, secrets[name], key)
                    await self._replica.propose(commands.PutSecret(name=name, blob=blob))
                context.advance(1)

    async def _has_only_new(self, node: Node) -> bool:
        try:
            reply, _ = await self._calls.call(
                node.node_id, "root.master",
                MasterKeys(keys=(self._vault.master_key,), alone=True), timeout_s=CALL_S,
            )  # fmt: skip
        except CfsError:
            return node.node_id not in {n.node_id for n in self._up()}
        return tuple(reply.keys) == (self._vault.master_key,)
