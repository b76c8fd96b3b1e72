"""A member that fails or means harm hurts only itself.

Each test speaks with identities that the cluster itself gave, says what no command would say, and
then looks whether others were hurt.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import json
import os
import random
import re
import stat

import pytest
import trio

from cfs.core.api import meta, root, store
from cfs.core.api.cluster import Role
from cfs.core.data import chunking
from cfs.core.data.pipeline import Sealed, Sealer
from cfs.core.errors import CfsError, Corrupt, FsError, Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.core.segment import container
from cfs.fs.meta.leases.recalls import RECALL_S_MAX
from cfs.fs.node.client_node import connect
from cfs.net.accounts import BOUNDS
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import Identity
from cfs.net.rpc import Server
from tests.system.cluster import cfs, checked, run, until
from tests.system.member import speak

CONTENT = random.Random(27).randbytes(300_000)
AT_ONCE_S = 20
"""For what takes a moment, on a machine that does much else."""
HELD_S = RECALL_S_MAX + AT_ONCE_S


def works(cluster, name):
    """Have another client make a file, within a bound."""
    run("touch", cluster.mount / name, timeout=AT_ONCE_S)


def test_what_is_too_long_for_the_log_stops_no_shard(cluster):
    value = meta.SetXattr(ino=ROOT_INO, name=b"user.long", value=bytes(8_388_000))
    link = meta.Create(parent=ROOT_INO, name=b"l", mode=0o120777, uid=0, gid=0,
                       target=bytes(8_388_000))  # fmt: skip

    async def story(client):
        reply = await client.mutate(0, value)
        assert reply.results[0].error[1] == errno.E2BIG
        with pytest.raises(CfsError) as refusal:
            await client.mutate(0, link, first_seq=2)
        assert refusal.value.errno == errno.E2BIG

    speak(story, cluster.join("long"))
    works(cluster, "after")


def test_a_storage_node_replaces_nothing_sound_on_another(cluster):
    path = cluster.mount / "stored"
    path.write_bytes(CONTENT)
    run("sync", path)

    async def story(storage):
        listed, _ = await storage.call("storage2", "store.list", store.ListFragments())
        refused = 0
        for one in listed.fragments:
            request = store.PutFragment(
                segment=one.segment, index=one.index, data=one.data, parity=one.parity,
                segment_length=one.segment_length, repair=True, replace=True,
            )  # fmt: skip
            with pytest.raises(Refused):
                await storage.call("storage2", "store.put", request, bytes(one.length))
            refused += 1
        return refused

    assert speak(story, cluster.state / "storage1")
    with cluster.mounted(cluster.state.parent / "fresh", name="fresh") as fresh:
        assert (fresh / "stored").read_bytes() == CONTENT


def test_what_the_root_group_says_is_believed_of_metadata_nodes_only(cluster):
    """Another's certificate is as good, and its holder may stand in the way of the addresses."""

    async def story(storage, client):
        heard = []

        def answer(_context, request, _payload):
            heard.append(request)
            return root.GetMapReply(map=client.process.view.map, root_leader=1)

        listener = await storage.process.transport.listen("127.0.0.1", 0)
        server = Server(
            listener=listener, handlers={"root.map": answer}, epoch=lambda: 0,
            on_epoch=lambda _epoch: None, refused=lambda _serial: False,
        )  # fmt: skip
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.run)
            with pytest.raises(Refused):
                await client.process.pool.call_address(
                    "127.0.0.1", listener.port, "root.map", root.GetMap(), timeout_s=5
                )
            nursery.cancel_scope.cancel()
        assert not heard

    speak(story, cluster.state / "storage1", cluster.join("joins"))


def test_a_session_is_its_members_alone(cluster):
    """Nobody ends it, speaks for it, or takes one that is yet to be given."""

    async def story(owner, reader):
        session = await owner.begin()
        request = meta.Lock(ino=ROOT_INO, owner=5, kind=int(meta.LockKind.WRITE), start=7, end=7)
        await owner.mutate(0, request)
        ours = meta.Mutate(shard=0, session=session, first_seq=9, acked=1, ops=())
        renew = meta.Renew(session=session, shards=(0,), end=True)
        for method, asked in (
            ("meta.renew", renew),
            ("meta.mutate", ours),
            ("meta.session", meta.OpenSession(shard=0, session=session)),
            ("meta.session", meta.OpenSession(shard=0, session=session + 1)),
            ("meta.session", meta.OpenSession(shard=0, session=0)),
            ("meta.getattr", meta.GetAttr(shard=0, session=session, ino=ROOT_INO, lease=1)),
        ):
            with pytest.raises(Refused):
                await reader.shard(0, method, asked)
        asked = meta.GetLock(shard=0, session=0, ino=ROOT_INO, owner=6, start=7, end=7,
                             kind=int(meta.LockKind.WRITE))  # fmt: skip
        assert (await owner.shard(0, "meta.getlock", asked)).holder.session == session

    speak(story, cluster.join("owner"), cluster.join("reads", role="reader"))


def test_who_never_answers_a_recall_holds_nobody_up_for_long(cluster):
    """A reader has looked at the root directory, renews its session, and lets a recall lie."""

    async def story(reader):
        reader.answers = False
        session = await reader.begin()
        look = meta.GetAttr(shard=0, session=session, ino=ROOT_INO, lease=int(meta.Lease.READ))
        assert (await reader.shard(0, "meta.getattr", look)).lease & meta.Lease.READ

        async def renew():
            while True:
                with contextlib.suppress(CfsError):  # it is shut out in the end
                    await reader.shard(0, "meta.renew", meta.Renew(session=session, shards=(0,)))
                await trio.sleep(1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew)
            change = functools.partial(run, "touch", cluster.mount / "held", timeout=HELD_S)
            await trio.to_thread.run_sync(change)
            nursery.cancel_scope.cancel()
        assert reader.recalls

    speak(story, cluster.join("silent", role="reader"))


@pytest.mark.parametrize(("name", "tells"), [("client", True), ("meta1", False)])
def test_who_may_not_tell_access_times_keeps_none(cluster, name, tells):
    """The job that merges two sites is a metadata node's client, and it reads for long."""
    (cluster.mount / "read").write_bytes(CONTENT)

    async def story(member):
        async with trio.open_nursery() as nursery:
            files = await connect(member.process, nursery, lambda _files: None, beside=True)
            ino = (await files.lookup(ROOT_INO, b"read")).ino
            handle = await files.open(ino, os.O_RDONLY)
            assert await files.read(handle, 0, len(CONTENT)) == CONTENT
            await files.client.access_times.tell(files.client.deadline())
            await files.release(handle)
            assert files.client.access_times.kept == tells
            nursery.cancel_scope.cancel()

    speak(story, cluster.state / name)


def test_who_renews_while_it_is_shut_out_keeps_nothing(cluster):
    """It asks for eight certificates at a time, until it hears that it may not."""

    async def story(thief):
        given = []

        async def renew():
            with contextlib.suppress(CfsError):
                for _ in range(1000):
                    key = new_key()
                    asked = root.RenewCertificate(csr=make_request(key))
                    reply = await thief.root("root.renew", asked)
                    given.append(Identity(key, reply.certificate, reply.ca_bundle))

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(renew)
            await trio.sleep(0.5)
            words = ("--name", "thief", "--role", "client", "--dir", cluster.state / "admin")
            await trio.to_thread.run_sync(cfs, "node", "revoke", *words)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        return given

    given = speak(story, cluster.join("thief"))
    assert given
    assert "thief" not in cfs("node", "list", "--dir", cluster.state / "admin").stdout

    async def told(member):
        return [identity for identity in given if not member.process.view.refused(
            identity.subject.serial)]  # fmt: skip

    assert speak(told, cluster.join("looks")) == []


def test_a_certificate_that_is_on_no_record_can_be_shut_out(cluster):
    """Who had the authority's key has made it."""

    async def story(admin):
        asked = root.Admin(command="revoke", arguments={"serial": "1234abcd"})
        await admin.root("root.admin", asked)
        await admin.process.view.refresh()
        return admin.process.view.refused(0x1234ABCD)

    assert speak(story, cluster.state / "admin")


def test_lengths_on_a_disk_do_not_tell_which_public_file_is_stored(cluster):
    public = random.Random(12).randbytes(3 << 20)
    (cluster.mount / "public").write_bytes(public)
    run("sync", cluster.mount / "public")
    lengths = set()
    for volume in cluster.state.glob("storage*/disk/*.volume"):
        stored = volume.read_bytes()
        for found in re.finditer(re.escape(container.MAGIC), stored):
            with contextlib.suppress(Corrupt):
                rows = container.parse_table(memoryview(stored)[found.start() :])
                lengths |= {row.raw for row in rows}
    expected = set(chunking.cut(public)) - {chunking.CHUNK_BYTES_MAX}
    assert len(expected) > 10
    assert lengths
    assert len(expected & lengths) < 3


def test_a_name_is_one_members(cluster, tmp_path):
    admin = cluster.state / "admin"
    cluster.join("twin")
    token = cfs("node", "token", "--dir", admin, "--role", "client").stdout.strip()
    words = ("node", "join", "--token", token, "--dir", tmp_path / "second", "--name", "twin")
    assert "cfs node revoke --name twin" in cfs(*words, check=False).stderr


def test_a_token_needs_no_command_line_and_can_be_called_back(cluster, tmp_path):
    admin = ("--dir", cluster.state / "admin")
    for name in ("used", "late"):
        (tmp_path / name).write_text(cfs("node", "token", *admin, "--role", "client").stdout)

    def join(name):
        words = ("--token-file", tmp_path / name, "--dir", tmp_path / f"{name}.d", "--name", name)
        return cfs("node", "join", *words, check=False)

    checked(join("used"))
    cfs("node", "tokens", "--revoke", "all", *admin)
    assert join("late").returncode


def test_a_mount_gives_no_other_machine_root_here(cluster):
    both = os.ST_NOSUID | os.ST_NODEV
    assert os.statvfs(cluster.mount).f_flag & both == both


def test_what_lies_on_a_disk_is_its_nodes_alone(cluster):
    """A disk may have a place of its own, where no directory above keeps others out."""
    for disk in cluster.state.glob("storage*/disk"):
        there = [disk, *disk.rglob("*")]
        assert disk / "index" in there
        assert not [path for path in there if stat.S_IMODE(path.stat().st_mode) & 0o077]


def test_one_member_takes_nothing_that_others_need(cluster):
    """Long lists and many connections are refused to who asks, and nobody else notices."""

    async def story(client):
        inos = tuple(range(1 << 40, (1 << 40) + 900_000))
        with pytest.raises(FsError) as refusal:
            await client.mutate(0, meta.Release(inos=inos))
        assert refusal.value.errno == errno.E2BIG
        node = client.process.view.map.nodes[0]
        pool = client.process.pool
        async with trio.open_nursery() as nursery:
            with pytest.raises(Unavailable):  # noqa: PT012 - whichever is one too many
                for _ in range(BOUNDS.connections + 1):
                    nursery.start_soon((await pool._open(node.host, node.port, None, 10)).run)
            works(cluster, "meanwhile")
            nursery.cancel_scope.cancel()

    speak(story, cluster.join("greedy"))


def test_what_is_lost_is_shut_out_and_the_rest_is_said(cluster):
    admin = cluster.state / "admin"
    thief = cluster.join("stolen")
    with cluster.mounted(cluster.state.parent / "theirs", name="stolen") as theirs:
        assert run("ls", theirs, timeout=AT_ONCE_S)
        said = cfs("node", "lost", "stolen", "--dir", admin, "--json").stdout

        def refused():  # what was cached is good for three seconds more
            return "Permission denied" in run("ls", theirs, check=False, timeout=AT_ONCE_S).stderr

        until(refused, seconds=AT_ONCE_S, what="who is shut out hears so, and does not wait")
    told = json.loads(said)
    assert (told["name"], told["role"]) == ("stolen", "client")
    assert "1 certificates" in told["done"][0]
    assert any("cfs key rotate --reseal" in text for text in told["remains"])
    assert cfs("mount", "--dir", thief, cluster.state.parent / "no", check=False).returncode
    again = cfs("node", "lost", "stolen", "--role", "client", "--dir", admin).stdout
    assert "done: 0 certificates" in again
    refused = cfs("node", "lost", "admin", "--dir", admin, check=False)
    assert "is admin's own" in refused.stderr
    cfs("node", "token", "--dir", admin, "--role", "meta")
    tokens = json.loads(cfs("node", "tokens", "--dir", admin, "--json").stdout)["tokens"]
    assert "meta" in [token["role"] for token in tokens]
    cfs("node", "tokens", "--revoke", "all", "--dir", admin)
    assert "no token is open" in cfs("node", "tokens", "--dir", admin).stdout
    works(cluster, "still")


def test_a_mount_reads_what_was_sealed_with_a_later_key(cluster, tmp_path):
    cfs("key", "rotate", "--dir", cluster.state / "admin")
    written = {"few": CONTENT[:10], "many": CONTENT}
    with cluster.mounted(tmp_path / "later"):
        for name, data in written.items():
            (tmp_path / "later" / name).write_bytes(data)
    assert {name: (cluster.mount / name).read_bytes() for name in written} == written


def test_a_false_entry_of_the_dedupe_index_loses_nothing(cluster):
    """A member says that chunks are stored which are nowhere; then somebody writes them."""
    content = random.Random(109).randbytes(300_000)

    async def story(client):
        sealer = await sealer_of(client)
        refs = [
            store.ChunkRef(
                chunk_id=sealer.chunk_id(piece), segment=b"\1" * 15 + b"%c" % number, data=2,
                parity=1, segment_length=200_000, at=72, stored=len(piece), raw=len(piece),
                key_version=sealer.current,
            )
            for number, piece in enumerate(pieces(sealer, content))
        ]  # fmt: skip
        for node in ("storage1", "storage2", "storage3"):
            await client.call(node, "store.publish", store.PublishChunks(refs=tuple(refs)))
        return len(refs)

    assert speak(story, cluster.join("says")) > 1
    path = cluster.mount / "believed"
    path.write_bytes(content)
    run("sync", path)
    with cluster.mounted(cluster.state.parent / "reads", name="reads-it") as other:
        assert (other / "believed").read_bytes() == content


def test_a_storage_node_that_lies_has_no_say_in_what_is_stored(cluster):
    """It makes up a segment whose table names the chunks, and says so to whom it asks."""
    content = random.Random(110).randbytes(300_000)

    async def story(storage, client):
        sealer = await sealer_of(client)
        segment, rows = container.build([
            Sealed(sealer.chunk_id(piece), sealer.current, len(piece), bytes(len(piece)))
            for piece in pieces(sealer, content)
        ])  # fmt: skip
        known = storage.process.view.map
        name = b"\2" * 16
        put = store.PutFragment(
            segment=name, index=0, data=1, parity=1, segment_length=len(segment), repair=True
        )
        refs = tuple(
            store.ChunkRef(
                chunk_id=row.chunk_id, segment=name, data=1, parity=1, segment_length=len(segment),
                at=row.at, stored=row.stored, raw=row.raw, key_version=row.key_version, proof=proof,
            )
            for row, proof in zip(rows, itertools.cycle((b"", bytes(16))))
        )  # fmt: skip
        for node in known.nodes:
            if node.role == Role.STORAGE:
                await storage.call(node.node_id, "store.put", put, segment)
                await client.call(node.node_id, "store.publish", store.PublishChunks(refs=refs))

    speak(story, cluster.state / "storage1", cluster.join("knows"))
    path = cluster.mount / "sealed"
    path.write_bytes(content)
    run("sync", path)
    with cluster.mounted(cluster.state.parent / "again", name="again") as other:
        assert (other / "sealed").read_bytes() == content


async def sealer_of(client):
    """Seal and cut as clients do."""
    reply = await client.root("root.keys", root.GetVolumeKeys())
    return Sealer(reply.keys, max(reply.keys), cuts=reply.cuts)


def pieces(sealer, content):
    """Cut as clients do."""
    ends = itertools.accumulate(sealer.cutter.cut(content), initial=0)
    return [content[a:b] for a, b in itertools.pairwise(ends)]
