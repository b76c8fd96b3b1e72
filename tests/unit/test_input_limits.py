"""Every limit on an input accepts its size, and refuses one more without a traceback.

A row is named after its limit, and gets the limit's module and a size or number.
"""

import contextlib
import importlib
import inspect
import io
import socket
import stat
import struct
import sys
import zlib
from base64 import urlsafe_b64encode
from functools import partial
from pathlib import Path
from types import SimpleNamespace as Fake
from unittest.mock import AsyncMock, MagicMock, patch

import msgspec
import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.cluster import Profile
from cfs.core.api.refusal import Refusal
from cfs.core.api.scrub import Finding
from cfs.core.api.store import ChunkRef
from cfs.core.api.volumes import Scope
from cfs.core.errors import CfsError
from cfs.core.kv import MemoryStore
from cfs.core.root import commands
from cfs.core.root.records import Counters
from cfs.fs.gateway.s3.protocol import documents
from cfs.net.grpc.status import RpcError
from cfs.net.oncrpc.xdr import opaque
from tests import tiny
from tests.unit.core.root.test_root_machine import new_cluster
from tests.unit.fs.root.test_join import first_node

REFUSALS = (CfsError, RpcError)
DISPOSITION = b'Content-Disposition: form-data; name="a"\r\n'
RULE = (
    b"<Rule><ID>%d</ID><Status>Enabled</Status><Filter/>"
    b"<Expiration><Days>1</Days></Expiration></Rule>"
)
TENANT = Scope(volume=1, tenant=True)


def a(count):
    return "a" * count


def b(count):
    return b"a" * count


def file(data):
    """Return the path of a file with some contents in the test's directory."""
    (path := Path("input")).write_bytes(data)
    return path


def stdin(data, function, *args, **options):
    with patch.object(sys, "stdin", Fake(buffer=io.BytesIO(data))):
        return function(*args, **options)


def webhook(module, count):
    with patch.multiple(module, call_admin=MagicMock(), _show=MagicMock(), create=True):
        stdin(b(count), module.set_webhook, "-")


def links(count):
    """Return a path that leads through symbolic links."""
    Path(f"{count}-0").mkdir()
    for number in range(count):
        Path(f"{count}-{number + 1}").symlink_to(f"{count}-{number}")
    return Path(f"{count}-{count}").absolute()


def xattrs(module, name, value, others):
    return module._check_limits(
        Fake(scan=lambda *_: others), Fake(ino=1, name=name, value=value), b""
    )


def prices(module, **fields):
    return module.check(module.Prices(disk_tb_month=1.0, **fields))


def budget(name, **fields):
    return Fake(name=name, **{"directory": None, "uid": 0} | fields)


def call(credential=b"", verifier=b""):
    return (
        struct.pack(">7I", 1, 0, 2, 0, 0, 0, 0) + opaque(credential) + bytes(4) + opaque(verifier)
    )


def chunk(proof):
    sizes = dict.fromkeys(("data", "segment_length", "stored", "raw", "key_version"), 1)
    return ChunkRef(chunk_id=bytes(32), segment=bytes(16), parity=0, at=0, proof=proof, **sizes)


def mutation(count):
    return Fake(first_seq=1, ops=[None] * count, tentative=())


def tags(count):
    return {str(number): "" for number in range(count)}


async def in_chain(ino):
    return Fake(parent=ino - 1, nlink=1)


def with_stack(function, path):
    with contextlib.ExitStack() as stack:
        return function(path, stack)


def received(data):
    """Return an async function that reads a number of bytes from `data`."""
    return AsyncMock(side_effect=io.BytesIO(data).read)


def record(module, count):
    stream = module.RecordStream(None, 1)
    stream._read = received(bytes(4 * (count - 1)) + (1 << 31).to_bytes(4))
    return stream.receive()


def trailers(module, count):
    data = bytearray(b"0\r\n" + b"a: b\r\n" * (count - 1) + b"\r\n")
    return module.StreamBody(Fake(chunked=True, length=0, expects=False), None, data)._next_chunk()


def lines(data):
    return Fake(line=AsyncMock(side_effect=io.BytesIO(data).readline))


def connections(module, count, *, hosts, is_known):
    """Return whether the RPC server keeps the last of some connections."""
    server = module.Server(MagicMock(), None, message_bytes_max=1, is_known=lambda _: is_known)
    client = MagicMock(getsockname=lambda: ("127.0.0.1", 1), close=MagicMock())
    for number in range(count):
        server._accept(Fake(accept=lambda n=number: (client, (f"{n % hosts}", 1))))
    return not client.close.called


def listening(module, count):
    directory = Path(a(count))
    with socket.socket(socket.AF_UNIX) as listener:
        module.SharedPath(directory).listen(listener)


async def deep_path(module, count):
    paths = Fake(attributes=in_chain)
    paths._name = AsyncMock(side_effect=lambda parent, _: Fake(name=b"a", parent=parent - 1))
    return await module.Paths.path_of(paths, count + 1) == "/a" * count


def conflicts(module, paths):
    return len(module.bounded([Fake(path=path, beside="") for path in paths])) == len(paths)


SIZES = {
    "fs.gateway.s3.api.lifecycle RULES_MAX": lambda m, n: m.read_rules(
        documents.parse(b"<L>%s</L>" % b"".join(RULE % number for number in range(n)), "L")
    ),
    "fs.gateway.s3.auth.publication _NAME_BYTES_MAX": lambda m, n: b(n) in m._attribute(a(n)),
    "fs.gateway.s3.protocol.form FIELDS_BYTES_MAX": lambda m, n: m._value(
        lines(b(n - 2) + b"\r\n--b\r\n"), b"--b", m.FIELDS_BYTES_MAX
    ),
    "fs.root.runtime.paths DEPTH_MAX": deep_path,
    "fs.root.sites.conflicts KEPT_BYTES_MAX": lambda m, n: conflicts(m, ["a", a(n - 1)]),
    "fs.root.sites.conflicts KEPT_MAX": lambda m, n: conflicts(m, a(n)),
    "net.grpc.shared_path PATH_BYTES_MAX": listening,
    "net.http.body TRAILERS_MAX": trailers,
    "net.oncrpc.records FRAGMENTS_MAX": record,
    "net.oncrpc.server CLIENT_CONNECTIONS_MAX": partial(connections, hosts=1, is_known=True),
    "net.oncrpc.server STRANGERS_MAX": partial(connections, hosts=99, is_known=False),
    "cli.commands.cost FILE_BYTES_MAX": lambda m, n: m.read_prices(
        file(b"disk_tb_month = 1".ljust(n))
    ),
    "cli.key_shares KEEPERS_MAX": lambda m, n: m.split_key(bytes(32), n, 2),
    "cli.commands.s3_bucket DOCUMENT_BYTES_MAX": lambda m, n: m.read_document("", str(file(b(n)))),
    "cli.commands.webhook LINE_BYTES_MAX": webhook,
    "cli.secret_input SECRET_BYTES_MAX": lambda m, n: m.read_secret_key(file(b(n))),
    "cli.smb_passwords PASSWORD_MAX": lambda m, n: stdin(b(n), m.read_password, from_stdin=True),
    "core.api.smb GROUPS_MAX": lambda m, n: m.check_user(
        m.User(name="ann", uid=1000, gid=1000, groups=(1000,) * n, nt_hash=bytes(16))
    ),
    "core.api.smb PATH_MAX": lambda m, n: m.check_share(m.Share(name="a", path="/" + a(n - 1))),
    "core.api.smb _SHARE_NAME_MAX": lambda m, n: m.check_share(m.Share(name=a(n), path="/")),
    "core.labels LABEL_MAX": lambda m, n: m.is_label(a(n)),
    "core.meta.entries NAME_BYTES_MAX": lambda m, n: m.check_name(b(n)),
    "core.meta.namespace RESERVED_MAX": lambda m, n: m.reserve(
        MagicMock(get=lambda _: None), 1, meta.ReserveInos(count=n)
    ),
    "core.meta.namespace TARGET_BYTES_MAX": lambda m, n: m.check_new(
        MagicMock(name=b"a", mode=stat.S_IFLNK, uid=0, gid=0, rdev=0, target=b(n))
    ),
    "core.meta.transactions TXID_BYTES_MAX": lambda m, n: m._check_txid(b(n)),
    "core.meta.versions SNAPSHOTS_MAX": lambda m, n: m.take(
        MagicMock(state=MagicMock(epoch=n, snapshots=tuple(range(1, n)))), n + 1
    ),
    "core.meta.xattrs LIST_BYTES_MAX": lambda m, n: xattrs(m, b"", b"", [(b(n - 2), b"")]),
    "core.meta.xattrs TOTAL_BYTES_MAX": lambda m, n: xattrs(m, b"a", b"a", [(b"b", b(n - 1))]),
    "core.place.domains LENGTH_MAX": lambda m, n: m.check(a(n)),
    "core.place.domains LEVELS_MAX": lambda m, n: m.check("/".join(a(n))),
    "core.releases SOURCE_MAX": lambda m, n: m.check_source("/" + a(n - 1)),
    "core.root.findings BATCH_MAX": lambda m, n: m.note(
        MemoryStore(),
        Fake(now_ms=1, findings=[Finding(kind="a", key="a", where="", detail="")] * n),
    ),
    "core.root.nodes PROFILE_DATA_MAX": lambda m, n: m.check_profile(Profile(n, 1)),
    "core.root.nodes PROFILE_PARITY_MAX": lambda m, n: m.check_profile(Profile(1, n)),
    "core.root.snapshots NAME_MAX": lambda m, n: m.check_name(a(n)),
    "core.root.snapshots SHARES_MAX": lambda m, n: m._check_room(
        [
            m.ScheduleRecord(scope=at, path="/", volume=at + 1, keep={"daily": min(500, n - at)})
            for at in range(0, n, 500)
        ]
    ),
    "core.root.splits GROUPS_MAX": lambda m, n: m.check_count(1, n),
    "fs.backup.directory LINKS_MAX": lambda m, n: with_stack(m.open_directory, links(n)),
    "fs.backup.retention COUNT_MAX": lambda m, n: m.check({"daily": n}),
    "fs.gateway.fuse.mount_table LINKS_MAX": lambda m, n: m.resolved(links(n)),
    "fs.gateway.nfs.shares SHARES_MAX": lambda m, n: [
        shares.reserve(ino, 1, b"", m.Share(denies=0, uses=1))
        for shares in [m.Shares()]
        for ino in range(n)
    ],
    "fs.gateway.s3.api.lifecycle ID_CHARACTERS_MAX": lambda m, n: m._validate(
        m.ExpiryRule(id=a(n), days=1)
    ),
    "fs.gateway.s3.api.object_operations META_BYTES_MAX": lambda m, n: m.parse_metadata(
        {"x-amz-meta-a": a(n - 1)}
    ),
    "fs.gateway.s3.objects.keys KEY_BYTES_MAX": lambda m, n: m.parts_of(b(n)),
    "fs.gateway.s3.objects.settings XATTR_BYTES_MAX": lambda m, n: m.check_size(b(n)),
    "fs.gateway.s3.protocol.scalars DIGITS_MAX": lambda m, n: bool(m.read_decimal("1" * n)),
    "fs.gateway.s3.protocol.tagging TAGS_MAX": lambda m, n: m.check_tags(tags(n)),
    "fs.gateway.s3.protocol.tagging BUCKET_TAGS_MAX": lambda m, n: m.check_tags(
        tags(n), m.BUCKET_TAGS_MAX
    ),
    "fs.local_s3.documents _DEPTH_MAX": lambda m, n: m.to_xml("a", '{"a":' * n + "1" + "}" * n),
    "fs.meta.shard.confined_operations OPERATIONS_MAX": lambda m, n: m.check_request(
        mutation(n), TENANT
    ),
    "fs.meta.shard.confinement INOS_MAX": lambda m, n: m._visible(
        Fake(group=Fake(state={})), Fake(scope=TENANT), (1,) * n
    ),
    "fs.meta.transactions.plan DEPTH_MAX": lambda m, n: m.ancestry(
        Fake(attr=in_chain),
        n + 1,
        0,
    ),
    "fs.node.quantity HOST_MAX": lambda m, n: m.parse_host(("aaaaaaa." * n)[: n - 1] + "a"),
    "fs.node.quantity NAME_MAX": lambda m, n: m.parse_name(a(n)),
    "fs.node.quantity PORT_MAX": lambda m, n: m.check_port(n),
    "core.api.cluster FRAGMENTS_MAX": lambda _, n: other("fs.node.quantity parse_profile")(
        f"{n - 1}+1"
    ),
    "fs.node.release CHECKSUMS_BYTES_MAX": lambda m, n: m._read(file(b(n))),
    "fs.recovery.port OBJECT_BYTES_MAX": lambda m, n: m.check_size("a", n),
    "fs.root.access.gateways GATEWAYS_MAX": lambda m, n: m._with(
        tuple(tags(n - 1)), "new", m.GATEWAYS_MAX
    ),
    "fs.root.access.nfs PATH_BYTES_MAX": lambda m, n: m._normal_path("/" + a(n - 1)),
    "fs.root.access.origins ORIGINS_MAX": lambda m, n: m.checked_origins(["https://a.example"] * n),
    "fs.root.namespace.tree_admission VOLUME_JOBS_MAX": lambda m, n: m.TreeAdmission.check_room(
        MagicMock(), TENANT, [(number, 1) for number in range(n - 1)]
    ),
    "fs.root.reports.pricing BUDGETS_MAX": lambda m, n: prices(m, budget=[*map(budget, tags(n))]),
    "fs.root.reports.pricing CURRENCY_LENGTH_MAX": lambda m, n: prices(m, currency=a(n)),
    "fs.root.reports.pricing PATH_LENGTH_MAX": lambda m, n: prices(
        m, budget=[budget("a", uid=None, directory="/" + a(n - 1))]
    ),
    "fs.store.confinement PROOF_BYTES_MAX": lambda m, n: m.may_publish(None, chunk(b(n))),
    "net.certificates NAME_BYTES_MAX": lambda m, n: m.Authority.create(b(16), now_s=10**9).issue(
        m.make_request(m.new_key()), role="client", name=a(n), now_s=10**9
    ),
    "net.http.head HEAD_BYTES_MAX": lambda m, n: m.parse(
        bytearray(b"GET / HTTP/1.1\r\nHost: ".ljust(n - 4, b"a") + b"\r\n\r\n")
    ),
    "net.oncrpc.message GROUPS_MAX": lambda m, n: bool(
        m._decode_credential(struct.pack(">5I", 0, 0, 0, 0, n) + bytes(4 * n))
    ),
    "net.oncrpc.message AUTH_BYTES_MAX": lambda m, n: m.decode_call(call(b(n)), MagicMock()),
    "net.peer HELLO_BYTES_MAX": lambda m, n: (
        not m._is_large(Fake(message_bytes=n, payload_bytes=0))
    ),
    "net.token SEVERAL_BYTES_MAX": lambda m, n: m._inflated(
        urlsafe_b64encode(zlib.compress(b(n))).decode().rstrip("=")
    ),
}


class Reached(BaseException):
    """A check has let a call through."""


class Beyond:
    """Stands for the rest of a service, which a refused call must not touch."""

    def __init__(self, **known):
        vars(self).update(known)

    def __getattr__(self, name):
        raise Reached(name)


def many(count):
    return MagicMock(__len__=lambda _: count)


def table(contents):
    return Beyond(locked=lambda: contextlib.nullcontext(contents))


def other(row):
    return limit_of(row)[1]


def inline(module, size):
    extent = MagicMock(offset=0, length=1, skip=0, raw=1, key_version=1, chunk_id=b(32), frames=b"")
    extent.kind, extent.inline = module._INLINE, b(size)
    return module._check((extent,))


def descriptor(module, size):
    entry = module.Ace(allows=True, flags=0, rights=1, sid="S-1-1-0")
    count = -(-size // 20)
    return len(module.encode("S-1-1-0", "S-1-1-0", [entry] * count)) > 20 * count + 40


def quotas(module, count):
    found = {"check": id, "find": lambda *_: None, "read_all": lambda _: many(count - 1)}
    with patch.multiple(module, **found):
        module.put(Beyond(), MagicMock(was=0))


def keys(module, count):
    with patch.object(module, "versions", lambda _: {1: many(count - 1)}):
        module.rotate(Beyond(), Beyond(keys=many(1)))


def plan(module, count):
    sound = module.Plan(cluster="a", node="a", host="::1", port=1, profile=Profile(2, 1))
    return module._check(msgspec.structs.replace(sound, placement_count=count))


def volumes(count):
    add, others = other("core.root.volumes add"), [Fake(name="a")] * (count - 1)
    found = {"read_all": lambda _: others, "get_counters": lambda _: Counters()}
    with patch.multiple(add.__module__, **found):
        add(Beyond(), Beyond(number=1, name="b"))


CHECKS = {
    "core.api.volumes VOLUMES_MAX": lambda _, n: volumes(n),
    "core.api.smb_domain NAMES_MAX": lambda _, n: other("core.api.smb check_share")(
        other("core.api.smb Share")(name="a", path="/", allow=tuple(f"u{i}" for i in range(n)))
    ),
    "core.meta.files INLINE_BYTES_MAX": inline,
    "core.root.commands SESSION_COUNT_MAX": lambda _, n: other("core.root.nodes issue_sessions")(
        Beyond(), Beyond(count=n)
    ),
    "core.root.quotas QUOTAS_MAX": quotas,
    "core.root.volume_keys KEYS_MAX": keys,
    "fs.gateway.smb.permissions.descriptors ENTRIES_BYTES_MAX": descriptor,
    "fs.gateway.s3.protocol.form HEADS_BYTES_MAX": lambda m, n: m._part(
        lines(DISPOSITION + b(n - len(DISPOSITION) - 2) + b"\r\n\r\n"),
        m.HEADS_BYTES_MAX,
    ),
    "fs.meta.shard.confined_operations NAME_BYTES_MAX": lambda m, n: (
        m.ConfinedOperations._confine_operation(
            Beyond(), Beyond(), TENANT, Beyond(), meta.Unlink(parent=1, name=b(n)), {}
        )
    ),
    "fs.root.bootstrap PLACEMENT_COUNT_MAX": plan,
    "net.certificates WEB_NAMES_MAX": lambda m, n: m.Authority.create(b(16), now_s=10**9).issue_web(
        m.make_request(m.new_key()), names=[f"a{i}.example" for i in range(n)], now_s=10**9
    ),
    "fs.client.paths LINKS_MAX": lambda m, n: m.Paths._step(
        Beyond(_names=Beyond(lookup=AsyncMock(return_value=MagicMock(mode=stat.S_IFLNK)))),
        *(1, b"a"),
        follow=True,
        links=n - 1,
    ),
    "fs.client.tree_copy DEPTH_MAX": lambda m, n: m.TreeCopy._enter(
        Beyond(cursor=Beyond(stack=many(n - 1))), Beyond(), 1
    ),
    "fs.csi.node.service SHARED_MOUNTS_MAX": lambda m, n: m.NodeService._limiter(
        Fake(_publishing=dict.fromkeys(range(n - 1), Fake(borrowed_tokens=1))), "new"
    ),
    "fs.gateway.nfs.blocked BLOCKED_MAX": lambda m, n: m.BlockedLocks._enqueue(
        Beyond(_requests=many(n - 1)), Beyond(), None, None
    ),
    "fs.gateway.s3.auth.canned GRANTS_MAX": lambda m, n: m._normalized([Beyond()] * n, 1),
    "fs.gateway.s3.objects.reading SUMMED_BYTES_MAX": lambda m, n: m.checksum(
        Beyond(), Beyond(), Beyond(), "crc32", Beyond(), Fake(start=0, stop=n)
    ),
    "fs.gateway.s3.objects.writing OBJECT_BYTES_MAX": lambda m, n: m.Writer.put(
        Beyond(), Beyond(), Beyond(length=n), Beyond(), {}
    ),
    "fs.gateway.s3.minio.source DOCUMENT_BYTES_MAX": lambda m, n: m.Download.read(
        MagicMock(_source=MagicMock(call=lambda *_: many(n - 1)))
    ),
    "fs.index.child WAITING_MAX": lambda m, n: m.Child.call(
        Beyond(_lock=MagicMock(statistics=lambda: Fake(tasks_waiting=n - 1))),
        *(None, None),
        timeout_s=1,
    ),
    "fs.index.results ROW_BYTES_MAX": lambda m, n: list(m._paginate([(a(n - 6),)])),
    "fs.meta.shard.access_times TIMES_MAX": lambda m, n: m.keep(Beyond(), Fake(times=many(n))),
    "fs.meta.state.exporter STREAMS_MAX": lambda m, n: m.Exporter._begin(
        Beyond(
            _host=Beyond(groups={1: Beyond()}),
            _streams=dict.fromkeys(range(n - 1), Fake(ended=False)),
        ),
        Beyond(group=1),
    ),
    "fs.root.access.smb TABLE_BYTES_MAX": lambda m, n: with_encoding(
        m, "SMB", n, m.SmbCommands._change(Beyond(_stored=table(Beyond())), lambda _: Beyond())
    ),
    "fs.root.backups.service DESTINATIONS_MAX": lambda m, n: m.BackupService.register(
        Beyond(), Beyond(find=lambda _: None, destinations=many(n - 1)), Beyond()
    ),
    "fs.root.cluster.incarnations DISKS_MAX": lambda m, n: m.Incarnations.judge_now(
        Beyond(_replica=Fake(require=lambda: Fake(level=99))),
        *(Fake(name="a"), None),
        Beyond(incarnation=Fake(disks=many(n))),
    ),
    "fs.root.namespace.shard_growth SHARDS_MAX": lambda m, n: m.ShardGrowth._check(
        Beyond(_replica=Fake(require=lambda: Fake(level=99)), _count=1), {"count": n}
    ),
    "fs.root.provisioning.grants NAMES_BYTES_MAX": lambda m, n: m.Grants._numbers(
        Beyond(), "a", (a(n - 1),)
    ),
    "fs.root.provisioning.grants VOLUMES_MAX": lambda m, n: m.Grants._numbers(
        Beyond(), "a", tuple(tags(n))
    ),
    "fs.root.service _CLIENT_NAME_MAX": lambda m, n: m.RootService._session(
        Beyond(), None, Fake(client=a(n)), None
    ),
    "fs.store.transfer FETCHES_MAX": lambda m, n: m.Transfers._fetch(
        Beyond(), None, Fake(fragments=[Beyond()] * n), b""
    ),
}
"""Checks inside a service, which `Beyond` replaces."""


async def with_encoding(module, name, size, call):
    with patch.object(module, name, Fake(encode=lambda _: many(size))):
        await call


JOB = {"kind": "a", "spec": {}, "rate": 0, "unit": "", "started_by": "", "now_ms": 1}
COMMANDS = {
    "core.root.jobs ACTIVE_MAX": lambda n: commands.StartJob(key=str(n), **JOB),
    "core.root.snapshots SNAPSHOTS_MAX": lambda n: commands.BeginSnapshot(
        name=str(n), scope=1, path="/", now_ms=1
    ),
    "core.root.snapshots SCHEDULES_MAX": lambda n: commands.SetSchedule(
        scope=n, path="/", keep={"daily": 1}
    ),
}
"""Commands of the root group that each add one more of something."""

KEY = {"secret": "a long secret", "uid": 1000, "gid": 1000}
REQUESTS = {
    "fs.root.access.api_tokens TOKENS_MAX": lambda n: (
        "api_token_create",
        {"name": f"t{n}", "role": "viewer", "valid_s": 60},
    ),
    "fs.root.access.gateways ADDRESSES_MAX": lambda n: (
        "gateway_address_add",
        {"address": f"192.0.2.{n}"},
    ),
    "fs.root.access.gateways DOMAINS_MAX": lambda n: (
        "gateway_domains_set",
        {"domains": [f"d{number}.example" for number in range(n)]},
    ),
    "fs.root.access.s3_entries KEYS_MAX": lambda n: (
        "s3_key_import",
        {"access": f"key{n}", "user": "ann", **KEY},
    ),
    "fs.root.access.s3_entries ENTRIES_MAX": lambda n: ("s3_user_add", {"name": f"user{n}"}),
    "core.root.processes PROCESSES_MAX": lambda n: ("node_processes", {"node": "m1", "count": n}),
    "fs.root.provisioning.grants PROVISIONERS_MAX": lambda n: (
        "provisioner_token",
        {"name": f"p{n}"},
    ),
    "fs.root.access.s3 BUCKETS_MAX": lambda n: (
        "s3_bucket_set",
        {"name": f"bucket{n}", "public": True},
    ),
}
"""The same for administrative requests."""


def limit_of(row):
    name, constant = row.split()
    module = importlib.import_module(f"cfs.{name}")
    return module, getattr(module, constant)


def shrink(monkeypatch, row, value):
    module, name = row.split()
    tiny.apply(monkeypatch, {f"cfs.{module}": {name: value}})


def accepts(function, *args):
    async def wait(result):
        return await result

    try:
        result = function(*args)
        result = trio.run(wait, result) if inspect.isawaitable(result) else result
        return result is not False and not isinstance(result, Refusal)
    except REFUSALS as error:
        print(error)
        return False
    except Reached:
        return True


@pytest.mark.parametrize("row", SIZES | CHECKS)
def test_a_size(row, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    module, limit = limit_of(row)
    assert [accepts((SIZES | CHECKS)[row], module, size) for size in (limit, limit + 1)] == [
        True,
        False,
    ]


@pytest.mark.parametrize("row", COMMANDS)
def test_a_count_in_the_root_group(row, monkeypatch):
    shrink(monkeypatch, row, 2)
    root = new_cluster()
    assert [accepts(root.do, COMMANDS[row](number)) for number in (1, 2, 3)] == [True, True, False]


def test_the_counts_of_administrative_requests(tmp_path, monkeypatch):
    async def main():
        async with first_node(tmp_path) as (_, admin, _):
            for row, request in REQUESTS.items():
                shrink(monkeypatch, row, 2)
                for number in (1, 2):
                    await admin.admin(request(number)[0], **request(number)[1])
                with pytest.raises(CfsError, match=r"\b2\b"):
                    await admin.admin(request(3)[0], **request(3)[1])

    trio.run(main)


@pytest.mark.parametrize(
    ("sent", "accepted"),
    [
        ("fs.root.storage.placement.fragments CALL_FRAGMENTS", "fs.store.transfer FETCHES_MAX"),
        ("fs.root.storage.checks.stripes BATCH", "fs.store.scrubber STRIPES_MAX"),
        ("fs.client.description FILES_MAX", "fs.meta.shard.layouts LAYOUTS_MAX"),
        ("fs.client.inodes.walks WINDOW_MAX", "fs.meta.shard.layouts LAYOUTS_MAX"),
        ("fs.client.inodes.access_times BATCH_MAX", "fs.meta.shard.access_times TIMES_MAX"),
        ("fs.store.reporter BATCH_MAX", "core.root.findings BATCH_MAX"),
        ("fs.display.audit_log PAGE", "fs.root.cluster.audit PAGE_MAX"),
        ("core.root.snapshots SNAPSHOTS_MAX", "core.meta.versions SNAPSHOTS_MAX"),
        ("core.meta.renaming _DEPTH_MAX", "fs.root.storage.checks.ancestry DEPTH_MAX"),
        ("core.ids SHARD_COUNT_MAX", "fs.meta.state.group_record SLOT_MAX"),
        ("fs.meta.state.group_record KEY_BYTES_USER_MAX", "fs.kv.lmdb_store KEY_BYTES_MAX"),
    ],
)
def test_one_side_never_exceeds_what_the_other_accepts(sent, accepted):
    assert limit_of(sent)[1] <= limit_of(accepted)[1]


@pytest.mark.parametrize(
    ("row", "needed"),
    [
        ("fs.root.access.gateways GATEWAYS_MAX", 300),
        ("fs.root.cluster.incarnations DISKS_MAX", 24),
        ("core.api.gateways CLIENTS_MAX", 1000),
        ("net.oncrpc.server CONNECTIONS_MAX", 1000),
        ("fs.gateway.smb.forwarder CONNECTIONS_MAX", 1000),
        ("fs.meta.leases.lock_graph EDGES_MAX", 1000),
        ("fs.meta.leases.lock_queue GRAPH_MAX", 1000),
        ("fs.root.access.copies CERTIFICATES_MAX", 1000 * 24),
        ("fs.root.provisioning.nodes CERTIFICATES_MAX", 300 * 2 * 32),
        ("fs.root.storage.placement.gaps LISTED_MAX", 1000 * 32),
        ("core.api.garbage SCANNED_MAX", 24 * 32),
    ],
)
def test_the_largest_cluster_fits(row, needed):
    """It has 300 machines with 24 disks, 1,000 clients and storage nodes, and 32 fragments."""
    assert limit_of(row)[1] >= needed
