"""Tests that a faulty or malicious cluster member cannot harm the other members.

Each test uses identities issued by the test cluster to send requests that no command would send,
and then checks that other members are unaffected.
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
from cfs.core.data.pipeline import ChunkCipher, EncryptedChunk
from cfs.core.errors import CfsError, Corrupt, FsError, Refused, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.core.segment import container
from cfs.fs.meta.leases.recalls import RECALL_S_MAX
from cfs.fs.node.client_node import connect
from cfs.net.accounts import BOUNDS
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import Identity
from cfs.net.rpc import Server
from tests.system.cluster import LIGHT, cfs, checked, run, until
from tests.system.member import run_as

OPTIONS = LIGHT
CONTENT = random.Random(27).randbytes(300_000)
PROMPT_S = 20
"""Timeout for operations that should be immediate; generous, for loaded machines."""
HELD_S = RECALL_S_MAX + PROMPT_S


def works(cluster, name):
    """Check that the cluster is still responsive, by creating a file on its mount."""
    run("touch", cluster.mount / name, timeout=PROMPT_S)


def test_an_operation_too_large_for_the_log_does_not_stall_the_shard(cluster):
    value = meta.SetXattr(ino=ROOT_INO, name=b"user.long", value=bytes(8_388_000))
    link = meta.Create(
        parent=ROOT_INO, name=b"l", mode=0o120777, uid=0, gid=0, target=bytes(8_388_000)
    )

    async def scenario(client):
        reply = await client.mutate(0, value)
        assert reply.results[0].error[1] == errno.E2BIG
        with pytest.raises(CfsError) as refusal:
            await client.mutate(0, link, first_seq=2)
        assert refusal.value.errno == errno.E2BIG

    run_as(scenario, cluster.join("long"))
    works(cluster, "after")


def test_a_storage_node_cannot_replace_intact_fragments_on_another(cluster):
    path = cluster.mount / "stored"
    path.write_bytes(CONTENT)
    run("sync", path)

    async def scenario(storage):
        listed, _ = await storage.call("storage2", "store.list", store.ListFragments())
        refused = 0
        for fragment in listed.fragments:
            request = store.PutFragment(
                segment=fragment.segment,
                index=fragment.index,
                data=fragment.data,
                parity=fragment.parity,
                segment_length=fragment.segment_length,
                repair=True,
                replace=True,
            )
            with pytest.raises(Refused):
                await storage.call("storage2", "store.put", request, bytes(fragment.length))
            refused += 1
        return refused

    assert run_as(scenario, cluster.state / "storage1")
    with cluster.mounted(cluster.state.parent / "fresh", name="fresh") as fresh:
        assert (fresh / "stored").read_bytes() == CONTENT


def test_only_metadata_nodes_are_trusted_to_answer_root_requests(cluster):
    """Only metadata nodes are trusted to answer cluster management requests.

    Other members also have valid certificates and could intercept a node's address.
    """

    async def scenario(storage, client):
        received = []

        def answer(_context, request, _payload):
            received.append(request)
            return root.GetMapReply(map=client.process.view.map, root_leader=1)

        listener = await storage.process.transport.listen("127.0.0.1", 0)
        server = Server(
            listener=listener,
            handlers={"root.map": answer},
            epoch=lambda: 0,
            on_epoch=lambda _epoch: None,
            refused=lambda _serial: False,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.run)
            with pytest.raises(Refused):
                await client.process.pool.call_address(
                    "127.0.0.1", listener.port, "root.map", root.GetMap(), timeout_s=5
                )
            nursery.cancel_scope.cancel()
        assert not received

    run_as(scenario, cluster.state / "storage1", cluster.join("joins"))


def test_only_its_owner_can_use_a_session(cluster):
    """Test that a client cannot end or use another's session, or claim an unissued session id."""

    async def scenario(owner, reader):
        session = await owner.begin()
        request = meta.Lock(ino=ROOT_INO, owner=5, kind=int(meta.LockKind.WRITE), start=7, end=7)
        await owner.mutate(0, request)
        ours = meta.Mutate(shard=0, session=session, first_seq=9, acked=1, ops=())
        renew = meta.Renew(session=session, shards=(0,), end=True)
        for method, message in (
            ("meta.renew", renew),
            ("meta.mutate", ours),
            ("meta.session", meta.OpenSession(shard=0, session=session)),
            ("meta.session", meta.OpenSession(shard=0, session=session + 1)),
            ("meta.session", meta.OpenSession(shard=0, session=0)),
            ("meta.getattr", meta.GetAttr(shard=0, session=session, ino=ROOT_INO, lease=1)),
        ):
            with pytest.raises(Refused):
                await reader.shard(0, method, message)
        message = meta.GetLock(
            shard=0, session=0, ino=ROOT_INO, owner=6, start=7, end=7, kind=int(meta.LockKind.WRITE)
        )
        assert (await owner.shard(0, "meta.getlock", message)).holder.session == session

    run_as(scenario, cluster.join("owner"), cluster.join("reads", role="reader"))


@pytest.mark.acceptance
def test_a_client_that_ignores_recalls_blocks_others_only_briefly(cluster):
    """Test that a client which ignores a lease recall blocks other clients only briefly.

    A reader holds a lease on the root directory, keeps renewing, and ignores the recall.
    """

    async def scenario(reader):
        reader.answers = False
        session = await reader.begin()
        request = meta.GetAttr(shard=0, session=session, ino=ROOT_INO, lease=int(meta.Lease.READ))
        assert (await reader.shard(0, "meta.getattr", request)).lease & meta.Lease.READ

        async def renew():
            while True:
                with contextlib.suppress(CfsError):  # the session is eventually evicted
                    await reader.shard(0, "meta.renew", meta.Renew(session=session, shards=(0,)))
                await trio.sleep(1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew)
            change = functools.partial(run, "touch", cluster.mount / "held", timeout=HELD_S)
            await trio.to_thread.run_sync(change)
            nursery.cancel_scope.cancel()
        assert reader.recalls

    run_as(scenario, cluster.join("silent", role="reader"))


@pytest.mark.parametrize(("name", "reports"), [("client", True), ("meta1", False)])
def test_a_member_that_may_not_report_atimes_does_not_track_them(cluster, name, reports):
    """Test that a client without the right to update atimes does not queue such updates.

    The failback job is a client on a metadata node, and reads for a long time.
    """
    (cluster.mount / "read").write_bytes(CONTENT)

    async def scenario(member):
        async with trio.open_nursery() as nursery:
            files = await connect(member.process, nursery, lambda _files: None, beside=True)
            ino = (await files.lookup(ROOT_INO, b"read")).ino
            handle = await files.open(ino, os.O_RDONLY)
            assert await files.read(handle, 0, len(CONTENT)) == CONTENT
            await files.client.access_times.send(files.client.deadline())
            await files.release(handle)
            assert files.client.access_times.enabled == reports
            nursery.cancel_scope.cancel()

    run_as(scenario, cluster.state / name)


def test_certificates_renewed_during_a_revocation_are_revoked_too(cluster):
    """Test that revoking a cluster member also revokes certificates that it renews meanwhile.

    A cluster member requests eight certificates at a time until it is refused.
    """

    async def scenario(thief):
        issued, in_progress = [], trio.Event()

        async def renew():
            with contextlib.suppress(CfsError):
                for _ in range(1000):
                    key = new_key()
                    request = root.RenewCertificate(csr=make_request(key))
                    reply = await thief.root("root.renew", request)
                    issued.append(Identity(key, reply.certificate, reply.ca_bundle))
                    in_progress.set()

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(renew)
            with trio.fail_after(60):
                await in_progress.wait()
            args = ("--name", "thief", "--role", "client", "--dir", cluster.state / "admin")
            await trio.to_thread.run_sync(cfs, "node", "revoke", *args)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        return issued

    issued = run_as(scenario, cluster.join("thief"))
    assert issued
    assert "thief" not in cfs("node", "list", "--dir", cluster.state / "admin").stdout

    async def still_valid(member):
        return [
            identity
            for identity in issued
            if not member.process.view.refused(identity.subject.serial)
        ]

    assert run_as(still_valid, cluster.join("looks")) == []


def test_an_unrecorded_certificate_can_be_revoked(cluster):
    """Test that a certificate unknown to the cluster can be revoked by its serial number.

    A certificate issued with a stolen CA key is not in the cluster's records.
    """

    async def scenario(admin):
        request = root.Admin(command="revoke", arguments={"serial": "1234abcd"})
        await admin.root("root.admin", request)
        await admin.process.view.refresh()
        return admin.process.view.refused(0x1234ABCD)

    assert run_as(scenario, cluster.state / "admin")


def test_stored_chunk_lengths_do_not_identify_a_known_file(cluster):
    public = random.Random(12).randbytes(3 << 20)
    (cluster.mount / "public").write_bytes(public)
    run("sync", cluster.mount / "public")
    lengths = set()
    for volume in cluster.state.glob("storage*/disk/*.volume"):
        stored = volume.read_bytes()
        for match in re.finditer(re.escape(container.MAGIC), stored):
            with contextlib.suppress(Corrupt):
                rows = container.parse_table(memoryview(stored)[match.start() :])
                lengths |= {row.raw for row in rows}
    expected = set(chunking.cut(public)) - {chunking.CHUNK_BYTES_MAX}
    assert len(expected) > 10
    assert lengths
    assert len(expected & lengths) < 3


def test_member_names_are_unique(cluster, tmp_path):
    admin = cluster.state / "admin"
    cluster.join("twin")
    token = cfs("node", "token", "--dir", admin, "--role", "client").stdout.strip()
    args = ("node", "join", "--token", token, "--dir", tmp_path / "second", "--name", "twin")
    assert "cfs node revoke --name twin" in cfs(*args, check=False).stderr


def test_a_token_can_be_read_from_a_file_and_revoked(cluster, tmp_path):
    admin = ("--dir", cluster.state / "admin")
    for name in ("used", "late"):
        (tmp_path / name).write_text(cfs("node", "token", *admin, "--role", "client").stdout)

    def join(name):
        args = ("--token-file", tmp_path / name, "--dir", tmp_path / f"{name}.d", "--name", name)
        return cfs("node", "join", *args, check=False)

    checked(join("used"))
    cfs("node", "tokens", "--revoke", "all", *admin)
    assert join("late").returncode


def test_mounts_are_nosuid_and_nodev_by_default(cluster):
    both = os.ST_NOSUID | os.ST_NODEV
    assert os.statvfs(cluster.mount).f_flag & both == both


def test_disk_files_are_accessible_only_to_their_owner(cluster):
    """The files on a storage node's disk are accessible only to their owner.

    A disk may be mounted where no parent directory restricts access.
    """
    for disk in cluster.state.glob("storage*/disk"):
        paths = [disk, *disk.rglob("*")]
        assert disk / "index" in paths
        assert not [path for path in paths if stat.S_IMODE(path.stat().st_mode) & 0o077]


def test_one_member_cannot_exhaust_shared_resources(cluster):
    """Oversized lists and excess connections are refused without affecting other clients."""

    async def scenario(client):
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

    run_as(scenario, cluster.join("greedy"))


def test_node_lost_revokes_the_member_and_lists_the_remaining_steps(cluster):
    admin = cluster.state / "admin"
    thief = cluster.join("stolen")
    with cluster.mounted(cluster.state.parent / "theirs", name="stolen") as theirs:
        assert run("ls", theirs, timeout=PROMPT_S)
        output = cfs("node", "lost", "stolen", "--dir", admin, "--json").stdout

        def refused():  # cached data stays valid for three more seconds
            return "Permission denied" in run("ls", theirs, check=False, timeout=PROMPT_S).stderr

        until(refused, seconds=PROMPT_S, what="the revoked client gets an error instead of waiting")
    report = json.loads(output)
    assert (report["name"], report["role"]) == ("stolen", "client")
    assert "1 certificates" in report["done"][0]
    assert any("cfs key rotate --reseal" in text for text in report["remains"])
    assert cfs("mount", "--dir", thief, cluster.state.parent / "no", check=False).returncode
    again = cfs("node", "lost", "stolen", "--role", "client", "--dir", admin).stdout
    assert "done: 0 certificates" in again
    refused = cfs("node", "lost", "admin", "--dir", admin, check=False)
    assert "is admin's own" in refused.stderr
    cfs("node", "token", "--dir", admin, "--role", "meta")
    tokens = json.loads(cfs("node", "tokens", "--dir", admin, "--json").stdout)["tokens"]
    assert "meta" in [token["role"] for token in tokens]
    cfs("node", "tokens", "--revoke", "all", "--dir", admin)
    assert "no unused tokens" in cfs("node", "tokens", "--dir", admin).stdout
    works(cluster, "still")


def test_a_mount_reads_data_encrypted_with_a_newer_key(cluster, tmp_path):
    cfs("key", "rotate", "--dir", cluster.state / "admin")
    written = {"few": CONTENT[:10], "many": CONTENT}
    with cluster.mounted(tmp_path / "later"):
        for name, data in written.items():
            (tmp_path / "later" / name).write_bytes(data)
    assert {name: (cluster.mount / name).read_bytes() for name in written} == written


def test_a_false_entry_of_the_dedupe_index_loses_nothing(cluster):
    """Test that a false entry in the deduplication index causes no data loss.

    A member adds unstored chunks to the dedupe index; then another client writes that data.
    """
    content = random.Random(109).randbytes(300_000)

    async def scenario(client):
        cipher = await cipher_of(client)
        refs = [
            store.ChunkRef(
                chunk_id=cipher.chunk_id(piece),
                segment=b"\1" * 8 + bytes(7) + b"%c" % number,
                data=2,
                parity=1,
                segment_length=200_000,
                at=72,
                stored=len(piece),
                raw=len(piece),
                key_version=cipher.current,
            )
            for number, piece in enumerate(pieces(cipher, content))
        ]
        for node in ("storage1", "storage2", "storage3"):
            await client.call(node, "store.publish", store.PublishChunks(refs=tuple(refs)))
        return len(refs)

    assert run_as(scenario, cluster.join("says")) > 1
    path = cluster.mount / "believed"
    path.write_bytes(content)
    run("sync", path)
    with cluster.mounted(cluster.state.parent / "reads", name="reads-it") as other:
        assert (other / "believed").read_bytes() == content


def test_a_forged_segment_from_a_storage_node_is_not_used_for_deduplication(cluster):
    """Test that new writes are not deduplicated against data forged by a storage node.

    A storage node fabricates a segment whose table lists the chunks of a future write.
    """
    content = random.Random(110).randbytes(300_000)

    async def scenario(storage, client):
        cipher = await cipher_of(client)
        segment, rows = container.build(
            [
                EncryptedChunk(
                    cipher.chunk_id(piece), cipher.current, len(piece), bytes(len(piece))
                )
                for piece in pieces(cipher, content)
            ]
        )
        cluster_map = storage.process.view.map
        name = b"\2" * 8 + bytes(8)
        put = store.PutFragment(
            segment=name, index=0, data=1, parity=1, segment_length=len(segment), repair=True
        )
        refs = tuple(
            store.ChunkRef(
                chunk_id=row.chunk_id,
                segment=name,
                data=1,
                parity=1,
                segment_length=len(segment),
                at=row.at,
                stored=row.stored,
                raw=row.raw,
                key_version=row.key_version,
                proof=proof,
            )
            for row, proof in zip(rows, itertools.cycle((b"", bytes(16))))
        )
        for node in cluster_map.nodes:
            if node.role == Role.STORAGE:
                await storage.call(node.node_id, "store.put", put, segment)
                await client.call(node.node_id, "store.publish", store.PublishChunks(refs=refs))

    run_as(scenario, cluster.state / "storage1", cluster.join("knows"))
    path = cluster.mount / "sealed"
    path.write_bytes(content)
    run("sync", path)
    with cluster.mounted(cluster.state.parent / "again", name="again") as other:
        assert (other / "sealed").read_bytes() == content


async def cipher_of(client):
    """Return a cipher that encrypts data chunks with the cluster's keys, as clients do."""
    reply = await client.root("root.keys", root.GetVolumeKeys())
    return ChunkCipher(reply.keys, max(reply.keys), cuts=reply.cuts)


def pieces(cipher, content):
    """Split data into chunks as clients do."""
    ends = itertools.accumulate(cipher.chunker.cut(content), initial=0)
    return [content[a:b] for a, b in itertools.pairwise(ends)]
