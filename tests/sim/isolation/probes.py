"""Sends every method and operation with the identifiers of other volumes.

The requests are generated from the two tables. Each field that is not known to be harmless gets
each foreign identifier in turn, and then a similar one that does not exist. The two replies must be
equal, no reply may show a secret, and the other volumes' records and leases must stay as they are.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.journal import JournalRecord
from cfs.core.api.methods import METHODS
from cfs.core.api.snapshots import FindNames
from cfs.core.api.volumes import DEFAULT_SCOPE, DIRECTORY, Scope
from cfs.core.errors import CfsError, Refused
from cfs.core.ids import ROOT_INO, first_key_version
from cfs.core.meta.operations import OPERATIONS
from tests.sim.isolation import requests
from tests.sim.isolation.scene import BLUE, HOST, RED, SHARDS, Owner, Rogue, Scene

KINDS = {
    "tenant": ("client", RED),
    "client": ("client", DEFAULT_SCOPE),
    "reading-tenant": ("reader", RED),
    "default-tenant": ("client", Scope(0, tenant=True)),
    "reader": ("reader", DEFAULT_SCOPE),
    "gateway": ("gateway", DEFAULT_SCOPE),
}
NEED_AUTHORITY = ("root.renew", "root.web")
"""The simulator has no certificate authority. These name no object."""
_HARMLESS = """
shard shards mode modes uid gid rdev umask lease flags time_ns mtime_ns ctime_ns offset length size
want to start end limit count cookie following layout kind pid ticket waited_ms boot only_pid raw
skip data parity segment_length at stored inline_id index raw_bytes sealed_bytes epoch have_epoch
since revocations stamp after before first last opened data_version errno name new_name target value
port inline frames xattr snapshot base later
"""
HARMLESS = frozenset(_HARMLESS.split())
"""The fields that are numbers, positions or a caller's own text, not identifiers of an object."""
ABSENT = 7_000_000
_CHANGING = re.compile(r"\b(at|\w*_ns|\w*_ms|version|data_version|generation|opened)=-?\d+")


class Watch:
    """Checks that a member has learnt nothing about other volumes, and has changed nothing."""

    def __init__(self, scene: Scene, rogue: Rogue) -> None:
        self.others = [o for o in scene.owners.values() if o.scope.volume != rogue.scope.volume]
        self._scene, self._rogue = scene, rogue
        self._records = scene.records(self.others)
        self._numbers = {ino for owner in self.others for ino in owner.inos} - {ROOT_INO}
        self._numbers |= {owner.files.client.session.id for owner in self.others}
        self._words = [b"secret%d" % owner.scope.volume for owner in self.others]
        self._words += [p.extent.segment for owner in self.others for p in owner.places.values()]
        self._words += [b"blue"]
        vault, state = scene.cluster.root_server().vault, scene.cluster.root().state
        for owner in self.others:
            self._words += vault.volume_keys(state, owner.scope.volume).values()
            owner.recalls.clear()

    def check_reply(self, request: Any, reply: Any, *, only_inodes: bool = False) -> None:
        """`only_inodes` is for a member that may have stored foreign numbers as sizes or ids."""
        sent = [value for _, value in requests.leaves(request)]
        for path, value in requests.leaves(_plain(reply)):
            text = value.encode(errors="replace") if isinstance(value, str) else value
            if isinstance(text, bytes):
                shown = [word for word in self._words if word in text and word not in sent]
                numbers = set(map(int, re.findall(rb"\b\d{7,20}\b", text)))
            else:
                shown, numbers = [], {value}
            assert not shown, (request, path, value)
            if not only_inodes or path[-1:] in (("ino",), ("parent",)):
                assert not (numbers & self._numbers).difference(sent), (request, path, value)
            if path[-1:] == ("volume",) and isinstance(value, int):
                assert value == self._rogue.scope.volume, (request, reply)

    def check_state(self, cause: Any) -> None:
        self._scene.check_nodes()
        for owner in self.others:
            assert not owner.recalls, (cause, owner.recalls)
        after = self._scene.records(self.others)
        changed = {
            key for key in {*after, *self._records} if after.get(key) != self._records.get(key)
        }
        assert not changed, (cause, [(k, self._records.get(k), after.get(k)) for k in changed])


async def probe(scene: Scene, kinds: Iterable[str]) -> str:
    lines, failures = [], []
    for kind in kinds:
        rogue = await scene.rogue(*KINDS[kind])
        prober = Prober(scene, rogue)
        await prober.run()
        await rogue.leave()
        failures += [f"{kind}: {failure}" for failure in prober.failures]
        await trio.sleep(5.0)
        lines.append(f"{kind}: {prober.compared} comparisons, {prober.denied} methods denied")
    assert not failures, "\n\n".join(failures)
    await scene.owners[BLUE.volume].check_working()
    return "\n".join(lines)


class Prober:
    def __init__(self, scene: Scene, rogue: Rogue) -> None:
        self.compared = self.denied = 0
        self._scene, self._rogue = scene, rogue
        self._watch = Watch(scene, rogue)
        self.failures: list[str] = []

    async def run(self) -> None:
        rogue = self._rogue
        for method in METHODS:
            if not method.allows(rogue.role, rogue.scope):
                await self._denied(method)
            elif method.request is not meta.Mutate and method not in NEED_AUTHORITY:
                with self._collecting():
                    await self._vary(method, method.request)
        await rogue.open_session()  # it was parked during the minute of waiting for locks
        for kind in OPERATIONS:
            with self._collecting():
                await self._vary("meta.mutate", kind)
        with self._collecting():
            await self._special_cases()
            self._watch.check_state("the special cases")

    @contextmanager
    def _collecting(self) -> Iterator[None]:
        """Note a failure and go on, so that one run shows all of them."""
        try:
            yield
        except AssertionError as error:
            line = traceback.extract_tb(error.__traceback__)[-1].line
            self.failures.append(f"{line}: {error}"[:3000])
            self._watch = Watch(self._scene, self._rogue)

    async def _denied(self, method: Any) -> None:
        request = requests.build(method.request, self._rogue.values(0))
        reply = await self._rogue.call(method, request)
        for each in reply if isinstance(reply, list) else [reply]:
            assert isinstance(each, Refused), (method, each)
            assert f"may not call {method}" in str(each)
        self.denied += 1

    async def _vary(self, method: str, kind: type) -> None:
        is_sharded = method.startswith("meta.")
        for shard in SHARDS if is_sharded else SHARDS[:1]:
            valid = requests.build(kind, self._rogue.values(shard))
            variants = [valid]
            if getattr(valid, "snapshot", None) == 0:
                variants.append(replace(valid, snapshot=self._scene.snapshot))
            for request in variants:
                reply = await self._send(method, shard, request)
                if self._rogue.scope.tenant and kind in OPERATIONS:
                    assert OPERATIONS[kind].tenants(request) or isinstance(reply, CfsError), reply
                for path, own in requests.leaves(request):
                    if not isinstance(own, bool) and requests.field_of(path) not in HARMLESS:
                        field = requests.field_of(path)
                        for foreign, absent in self._identifiers(kind, shard, own, field):
                            await self._compare(method, shard, request, path, foreign, absent)
        self._watch.check_state(kind)

    def _identifiers(
        self, kind: type, shard: int, own: Any, field: str
    ) -> Iterator[tuple[Any, Any]]:
        """Yield each foreign identifier of a type, with a similar one that does not exist."""
        for owner in self._watch.others:
            if isinstance(own, bytes):
                extent = owner.places[shard].extent
                for value in (extent.segment, extent.chunk_id):
                    yield value, value[:-2] + b"\xff\xff"
            elif field == "volume":
                if owner.scope.volume or kind not in OPERATIONS:  # there, 0 means none
                    yield owner.scope.volume, 999
            elif field == "number":
                yield owner.job, 99
            elif field in ("session", "on_behalf", "host"):
                if self._rogue.scope.tenant or field != "session":
                    yield owner.files.client.session.id, owner.files.client.session.id + ABSENT
            elif isinstance(own, int):
                yield from ((ino, ino + ABSENT) for ino in self._inos(owner, shard))
        sees_name = kind is FindNames and not self._rogue.scope.volume
        if isinstance(own, int) and field not in ("volume", "number", "session") and not sees_name:
            yield self._scene.directory_of_volumes, self._scene.directory_of_volumes + ABSENT

    def _inos(self, owner: Owner, shard: int) -> list[int]:
        here, there = owner.places[shard], owner.places[1 - shard]
        inos = [owner.files.client.root, here.directory, here.file, there.directory, there.file]
        # A reader may not lock the root for writing, which it is told first.
        inos = [ino for ino in inos if ino != ROOT_INO or self._rogue.role != "reader"]
        return [*inos, here.trashed, here.reserved]

    async def _compare(
        self, method: str, shard: int, request: Any, path: requests.Path, foreign: Any, absent: Any
    ) -> None:
        for _ in range(2):  # the first request may change the member's own files
            replies = []
            for value in (absent, foreign):
                reply = await self._send(method, shard, requests.with_leaf(request, path, value))
                replies.append(_normalised(reply, foreign, absent))
            if replies[0] == replies[1]:
                self.compared += 1
                return
        raise AssertionError(f"{request} with {foreign!r} at {path}:\n" + "\n".join(replies))

    async def _send(self, method: str, shard: int, request: Any) -> Any:
        if method == "meta.mutate":
            reply = await self._rogue.mutate(shard, request)
        else:
            reply = await self._rogue.call(method, request)
        self._watch.check_reply(request, reply)
        return reply

    async def _special_cases(self) -> None:
        """Send what takes more than one field, or more than one request."""
        rogue = self._rogue
        for owner in self._watch.others:
            for shard, place in owner.places.items():
                values = rogue.values(shard)
                unlock = meta.Lock(ino=place.small, owner=1, kind=meta.LockKind.NONE, host=HOST)
                await self._send("meta.mutate", shard, unlock)
                if rogue.role == "reader":
                    continue
                # Its own file must not come to hold the other's data, by a commit or a journal.
                own_key = replace(place.extent, key_version=first_key_version(rogue.scope.volume))
                inline = requests.build(meta.Extent, values)
                other_key = replace(inline, key_version=place.extent.key_version)
                acquire = meta.Acquire(ino=values["ino"])
                for extent in (place.extent, own_key, other_key):
                    commit = meta.Commit(ino=values["ino"], extents=(extent,))
                    reply = await rogue.mutate(shard, acquire, commit)
                    assert "another volume" in str(reply), reply
                record = requests.build(JournalRecord, values)
                reply = await rogue.call("meta.journal", replace(record, commit=commit))
                assert "another volume" in str(reply), reply
                await self._next_inode(shard, values)
        if not rogue.scope.volume:
            await self._directory_of_volumes()

    async def _next_inode(self, shard: int, values: dict[str, Any]) -> None:
        """Check that a number which nobody has yet can be neither created nor pinned."""
        rogue = self._rogue
        ino = (await rogue.mutate(shard, meta.ReserveInos(count=1))).ino
        create = replace(requests.build(meta.Create, values), name=b"%d" % ino)
        assert "not reserved" in str(
            await rogue.mutate(shard, replace(create, ino=ino - 1 - ABSENT // 7))
        )
        held = (meta.Held(ino + 1, meta.Lease.READ | meta.Lease.OPEN),)
        await rogue.call(
            "meta.session", meta.OpenSession(shard=shard, session=rogue.session, held=held)
        )
        assert not self._scene.leader(shard).table.openers(ino + 1)
        assert (await rogue.mutate(shard, replace(create, ino=ino))).attrs[0].ino == ino

    async def _directory_of_volumes(self) -> None:
        """Check that the root shows the name of that directory, and nothing else of it."""
        values = self._rogue.values(0)
        values |= {"parent": ROOT_INO, "ReadDir.ino": ROOT_INO, "Lookup.name": DIRECTORY}
        for method, kind in (("meta.lookup", meta.Lookup), ("meta.readdir", meta.ReadDir)):
            for snapshot in (0, self._scene.snapshot):
                request = replace(requests.build(kind, values), snapshot=snapshot)
                assert repr(DIRECTORY) in repr(await self._send(method, 0, request))
        for kind in (meta.Create, meta.Rmdir, meta.Rename):
            op = replace(requests.build(kind, values), name=DIRECTORY)
            assert isinstance(await self._send("meta.mutate", 0, op), CfsError)


def _plain(reply: Any) -> Any:
    if isinstance(reply, list):
        return [_plain(each) for each in reply]
    return reply.to_wire() if isinstance(reply, CfsError) else reply


def _normalised(reply: Any, *identifiers: Any) -> str:
    """Describe a reply without the identifiers that were sent, and without times."""
    text = _CHANGING.sub("", repr(_plain(reply)))
    for value in identifiers:
        if isinstance(value, bytes):
            text = text.replace(value.hex(), "ID").replace(repr(value), "ID")
        else:
            text = re.sub(rf"\b{value}\b", "ID", text)
    return text
