"""Sends random requests of every type that a tenant may call, as a tenant.

A request starts valid, and some of its fields are then replaced by values drawn for their types:
the tenant's own objects, foreign ones, and extremes. No node may fail, log an unexpected exception,
or spend long on one request. Afterwards the log must replay, and the metadata must be consistent.
"""

from __future__ import annotations

import enum
import random
import stat
import time
import types
import typing
from collections import Counter
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.journal import JournalId, JournalRecord
from cfs.core.api.methods import METHODS
from cfs.core.errors import CfsError, SessionExpired, SessionUnknown
from cfs.core.ids import shard_of, volume_of_key
from cfs.core.meta import acl, read
from cfs.core.meta.operations import OPERATIONS
from cfs.core.meta.spreading import SPREAD_XATTR
from cfs.fs.meta.shard import trash
from cfs.net.tasks import run_all
from tests.sim import checks
from tests.sim.isolation import requests
from tests.sim.isolation.probes import NEED_AUTHORITY, Watch
from tests.sim.isolation.scene import BLUE, RED, SETTLE_S, SHARDS, Rogue, Scene

CPU_S_MAX = 2.0
"""The CPU time that one round of requests may take, on all nodes and the tenant together."""
KEPT_MAX = 24
EDGES = sorted(
    {
        sign * (1 << bits) + delta
        for bits in (0, 3, 8, 12, 16, 24, 31, 32, 40, 44, 47, 58, 62, 63, 64)
        for delta in (-1, 0, 1)
        for sign in (1, -1)
        if -(1 << 63) <= sign * (1 << bits) + delta < 1 << 64
    }
)
MODES = [kind | 0o7777 for kind in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK, stat.S_IFCHR)]
NAMES = [b"a", b"b", b"c", b"file", b"twin", b"empty"]
ACL = bytes.fromhex(
    "02000000 01000700ffffffff 0200070005000000 04000500ffffffff 10000700ffffffff 20000000ffffffff"
)
ODD_BYTES = [
    *(b"", b".", b"..", b"/", b"\0", b"\xff", b"d", b"a/b", b"/annex", b".volumes", b".snapshots"),
    *(b"n" * size for size in (16, 32, 255, 256, 500, 4096, 70_000, 200_000)),
    *(bytes(size) for size in (9, 16, 17, 32)),
    *(SPREAD_XATTR, b"user.a", b"trusted.a", b"security.capability", *acl.NAMES),
    ACL,
]
TEXTS = ["", "pause", "resume", "cancel", "rate", "/", "\0", "\x1b[2J", "€" * 300, "x" * 70_000]
INODE_FIELDS = ("ino", "inos", "more", "source", "replaces")
DIRECTORY_FIELDS = ("parent", "new_parent", "owner", "tree")


class Fuzzer:
    def __init__(self, scene: Scene, rogue: Rogue, seed: int) -> None:
        self.outcomes: Counter[str] = Counter()
        self._scene, self._rogue = scene, rogue
        self._rng = random.Random(seed)
        self._watch = Watch(scene, rogue)
        places = scene.owners[RED.volume].places.values()
        self._directories = [scene.owners[RED.volume].files.client.root]
        self._directories += [place.directory for place in places]
        self._files = [ino for place in places for ino in (place.file, place.small, place.trashed)]
        self._reserved = [0]
        self._foreign = sorted(ino for owner in self._watch.others for ino in owner.inos)
        allowed = (method for method in METHODS if method.allows(rogue.role, rogue.scope))
        self._methods = [m for m in allowed if m not in (*NEED_AUTHORITY, "meta.mutate")]

    async def run(self, count: int) -> None:
        rng = self._rng
        while self.outcomes.total() < count:
            batch = [self._request() for _ in range(rng.choice((1, 1, 1, 4)))]
            began = time.process_time()
            try:
                await run_all(self._send, batch)
                assert time.process_time() - began < CPU_S_MAX, "it took too long"
                self._scene.check_nodes()
            except BaseException:
                print("the last requests:", str(batch)[:3000])
                raise
            if rng.random() < 0.005:
                await trio.sleep(rng.choice((0.5, 4.0)))  # for the reaper, packer and replayer
        self._watch.check_state("fuzzing")

    async def _send(self, call: tuple[str, Any]) -> None:
        method, request = call
        reply = await self._rogue.call(method, request, timeout_s=0.5)
        self._watch.check_reply(request, reply, only_inodes=True)
        self.outcomes["errors" if isinstance(reply, CfsError) else "replies"] += 1
        if isinstance(reply, (SessionExpired, SessionUnknown)):
            await self._rogue.leave()
            await self._rogue.new_session()
        elif isinstance(reply, meta.MutateReply):
            for op, result in zip(request.ops, reply.results, strict=True):
                self._learn(op, result)
        elif method == "meta.mutate" or "acknowledged" in str(reply):
            self._rogue.sequence = {shard: n + 1 for shard, n in self._rogue.sequence.items()}

    def _learn(self, op: Any, result: meta.OpResult) -> None:
        if result.error is not None:
            if "already acknowledged" in str(result.error):
                self._catch_up()
            return
        APPLIED[type(op).__name__] += 1
        if isinstance(op, meta.ReserveInos):
            self._reserved = [0, *self._reserved[-4:], result.ino, result.ino + op.count - 1]
        for attr in result.attrs[:1]:
            known = self._directories if stat.S_ISDIR(attr.mode) else self._files
            if attr.ino not in known:
                known.append(attr.ino)
            if len(known) > KEPT_MAX:
                del known[self._rng.randrange(3, len(known))]

    def _catch_up(self) -> None:
        for shard in SHARDS:
            if record := read.session(self._scene.state(shard), self._rogue.session):
                self._rogue.sequence[shard] = record.applied + 1

    # --- requests

    def _request(self) -> tuple[str, Any]:
        rng = self._rng
        shard, rate = rng.choice(SHARDS), rng.choice((0.0, 0.03, 0.1, 0.3))
        if rng.random() < 0.4:
            method = rng.choice(self._methods)
            request = self._valid(method.request, shard)
            if isinstance(request, JournalRecord):
                return method, self._record(shard, request, rate)
            return method, self._varied(request, type(request), "", rate)
        ops: list[Any] = []
        for _ in range(rng.choice((1, 1, 2, 6))):
            kind = rng.choice(
                [*OPERATIONS, *[meta.Create, meta.Commit, meta.Rename, meta.Store] * 3]
            )
            op = self._varied(self._valid(kind, shard), kind, "", rate)
            if kind in (meta.Commit, meta.CopyRange, meta.Charge):
                ops.append(meta.Acquire(ino=op.ino))
            if kind is not meta.Refusal or rng.random() < 0.1:
                ops.append(op)
        request = replace(self._rogue.numbered(shard, *ops), chained=rng.random() < 0.2)
        if rng.random() < 0.05:
            request = self._varied(request, meta.Mutate, "", 0.2)
        return "meta.mutate", request

    def _valid(self, kind: type, shard: int) -> Any:
        """Return a request about some of the tenant's objects, mostly those in one shard."""
        rng = self._rng

        def draw(known: list[int]) -> int:
            near = [ino for ino in known if shard_of(ino) == shard]
            return rng.choice(near if near and rng.random() < 0.85 else known)

        values = self._rogue.values(shard)
        values |= {name: draw(self._files) for name in INODE_FIELDS[:-1]}
        values |= {name: draw(self._directories) for name in DIRECTORY_FIELDS}
        if kind in (meta.SetAttr, meta.SetXattr, meta.Protect, meta.Acquire, meta.Link):
            values["ino"] = draw(self._files + self._directories)
        for name in ("Create", "Rmdir", "Unlink", "Link", "Rename", "Store"):
            values[f"{name}.name"] = rng.choice(NAMES)
        values["Rename.new_name"], values["Rename.flags"] = rng.choice(NAMES), rng.randrange(3)
        values["Create.mode"] = mode = rng.choice(MODES)
        values["Create.target"] = b"target" * stat.S_ISLNK(mode)
        values["Create.ino"] = draw(self._reserved) if rng.random() < 0.3 else 0
        values["Store.ino"] = draw(self._reserved) + rng.randrange(3)
        values["Store.mode"], values["Store.xattrs"] = 0o644, ((b"user.s3", b"{}"),)
        values["Store.kept_as"] = rng.choice([None, (draw(self._directories), rng.choice(NAMES))])
        values["SetXattr.name"] = rng.choice([b"user.note", SPREAD_XATTR, *acl.NAMES])
        values["SetXattr.value"] = rng.choice([b"1", ACL])
        values["Extent.kind"] = rng.choice(list(meta.ExtentKind))
        for name in ("offset", "size", "to"):
            values[name] = rng.choice((0, 2, 100, 5 << 20, 1 << 40))
        return requests.build(kind, values)

    def _record(self, shard: int, record: JournalRecord, rate: float) -> JournalRecord:
        """Return a record of a journal that is open, if the tenant has any WRITE lease."""
        state, session = self._scene.state(shard), self._rogue.session
        held = [ino for ino in read.leases_of(state, session) if read.inode(state, ino)]
        if not held or self._rng.random() < 0.2:
            return self._varied(record, JournalRecord, "", rate)
        ino = self._rng.choice(held)
        journal = JournalId(
            session=session,
            opened=read.session(state, session).opened_hlc,
            ino=ino,
            data_version=read.attr(state, ino).data_version,
        )
        commit = replace(self._varied(record.commit, meta.Commit, "", rate), ino=ino)
        return replace(record, journal=journal, commit=commit, number=self._rng.choice((0, 0, 1)))

    def _varied(self, value: Any, kind: Any, name: str, rate: float) -> Any:
        """Return a value in which each part is drawn again with the probability `rate`."""
        if name and self._rng.random() < rate:
            return self._draw(kind, name, value)
        if isinstance(value, msgspec.Struct):
            hints = requests.hints(type(value))
            fields = msgspec.structs.asdict(value).items()
            return replace(value, **{f: self._varied(v, hints[f], f, rate) for f, v in fields})
        if isinstance(value, tuple) and typing.get_args(kind)[-1:] == (...,):
            return tuple(self._varied(item, typing.get_args(kind)[0], name, rate) for item in value)
        return value

    def _draw(self, kind: Any, name: str, value: Any = None) -> Any:
        rng, origin, arguments = self._rng, typing.get_origin(kind), typing.get_args(kind)
        if origin in (types.UnionType, typing.Union):
            return self._draw(rng.choice(arguments), name)
        if origin is tuple and arguments[-1] is not ...:
            return tuple(self._draw(each, name) for each in arguments)
        if origin in (tuple, frozenset, list):
            items = [self._draw(arguments[0], name) for _ in range(rng.choice((0, 1, 2, 5)))]
            return origin(
                items * rng.choice((1, 1, 1, 1, 40, 2000) if len(str(items)) < 500 else (1,))
            )
        if origin is dict:
            return {self._draw(arguments[0], name): self._draw(arguments[1], name)}
        if kind is type(None) or kind is Any:
            return None
        if issubclass(kind, msgspec.Struct):
            return self._varied(self._valid(kind, rng.choice(SHARDS)), kind, "", 0.2)
        if issubclass(kind, enum.Enum):
            return rng.choice(list(kind))
        if kind is int:
            return self._number(value)
        return rng.choice({bool: [True, False], bytes: ODD_BYTES, str: TEXTS}[kind])

    def _number(self, value: Any) -> int:
        rng = self._rng
        near = (
            [n for n in (value - 1, value + 1) if 0 <= n < 1 << 64]
            if isinstance(value, int)
            else []
        )
        small = [*range(5), self._scene.snapshot, *MODES]
        pools = (EDGES, EDGES, small, near or small, self._files + self._directories, self._foreign)
        return int(rng.choice(rng.choice(pools)))


APPLIED: Counter[str] = Counter()
"""The operations that have succeeded, which shows that the requests get past the first checks."""


async def fuzz(scene: Scene, seed: int, count: int) -> str:
    APPLIED.clear()
    rogue = await scene.rogue("client", RED)
    fuzzer = Fuzzer(scene, rogue, seed)
    await fuzzer.run(count)
    await rogue.leave()
    await scene.owners[RED.volume].close_files()  # they may have lost their names
    await trio.sleep(10.0)
    await scene.command("snapshot_create", name="afterwards")
    for machine in scene.cluster.metas():
        machine.cut_power(None)
    await trio.sleep(2.0)
    await scene.cluster.wait_healthy(60)
    for volume in (BLUE.volume, 0):
        await scene.owners[volume].check_working()
    await trio.sleep(SETTLE_S)
    for shard in SHARDS:  # a tenant's chunk must not hold up the packing of the others'
        inline = read.inline_candidates(scene.state(shard), 1 << 63, 10_000)
        assert all(volume_of_key(chunk.key_version) == RED.volume for chunk in inline)
    await scene.command("trash_keep", keep_s=0)
    await trio.sleep(2 * trash.POLL_S)
    with trio.move_on_after(300):
        while checks.unsettled(scene.cluster):  # noqa: ASYNC110 - polls other tasks
            await trio.sleep(1.0)
    assert not checks.unsettled(scene.cluster), checks.unsettled(scene.cluster)
    violations = checks.tree(scene.cluster) + checks.replicas(scene.cluster)
    assert not violations, violations
    scene.check_nodes()
    return f"seed {seed}: {dict(fuzzer.outcomes)}, applied {dict(sorted(APPLIED.items()))}"
