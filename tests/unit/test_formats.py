"""Every stored format distinguishes a newer version from corrupt data.

A format that is not in the table, or has no specimen here, fails.
"""

import re
import struct
import tempfile
from pathlib import Path

import msgspec
import pytest
from crc32c import crc32c
from hypothesis import given, settings
from hypothesis import strategies as st

from cfs.cli import formats as table
from cfs.core.data import encryption
from cfs.core.data.digest import chunk_id, derive
from cfs.core.data.pipeline import ChunkCipher, EncryptedChunk
from cfs.core.errors import CfsError
from cfs.core.formats import check_of, with_check
from cfs.core.ids import ChunkId
from cfs.core.levels import Newer
from cfs.core.machine import decode_committed
from cfs.core.meta import acl
from cfs.core.meta.records import COUNT, Count
from cfs.core.raft.membership import decode_config
from cfs.core.raft.message import EntryKind, LogEntry
from cfs.core.root import commands as root_commands
from cfs.core.root import records as root_records
from cfs.core.segment import container, record
from cfs.core.segment.stub import Stub
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.kv import lmdb_store
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.meta.log import log_owner
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record, encode_batch, segment_header
from cfs.fs.root.access import s3 as s3_commands
from cfs.fs.root.access import smb as smb_commands
from cfs.fs.root.access.api_tokens import TOKENS
from cfs.fs.root.access.gateways import REGISTRY
from cfs.fs.root.access.nfs import EXPORTS
from cfs.fs.root.access.oidc import OIDC
from cfs.fs.root.access.origins import ORIGINS
from cfs.fs.root.access.seals import SEAL
from cfs.fs.root.access.sign_outs import SIGN_OUTS
from cfs.fs.root.backups.catalog import CATALOG
from cfs.fs.root.backups.checks import CHECKS
from cfs.fs.root.backups.restores import ATTEMPT
from cfs.fs.root.cluster.maintenance.windows import WINDOWS
from cfs.fs.root.notifications.subscriptions import SUBSCRIPTIONS
from cfs.fs.root.notifications.targets import TARGETS
from cfs.fs.root.provisioning import records as claim_records
from cfs.fs.root.provisioning.attachments import HOLDERS
from cfs.fs.root.provisioning.grants import GRANTS
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.sites.overruling import INCIDENT
from cfs.fs.root.storage.segments.retained import KEPT
from cfs.fs.root.storage.tier import settings as tier_settings
from cfs.fs.store import disk_list, identity, index, last_state
from cfs.fs.store.dedupe import table as dedupe_table
from cfs.fs.store.tier.objects import decode_owner
from cfs.net import frame, hello, token, wrapping

ROOT = Path(__file__).parents[2]
KEY = bytes(range(32))
ENTROPY = type("Zeroes", (), {"random_bytes": staticmethod(bytes)})()
PLACE = record.place_of(b"d" * 16, 1, 0)
SEALED = EncryptedChunk(ChunkId(KEY), 1, 5, b"blob")
OTHERS = {
    "cfs/net/oncrpc/message.py": "of ONC RPC",
    "cfs/fs/node/version.py": "the release's",
    "cfs/core/meta/acl.py": "Linux's",
    "cfs/fs/disk/real.py": "Linux's",
    "cfs/core/meta/versions.py": "of what snapshots keep",
    "cfs/fs/gateway/s3/objects/versions.py": "of objects",
    "cfs/fs/gateway/s3/api/sts_operations.py": "of the STS API",
}
"""Modules exempt from the format version tests, as their version constants are not CFS formats."""
LITERAL = re.compile(
    r"^(_?(?!\w*_MIN)\w*(?:VERSION|FORMAT|PROTOCOL|MAGIC)\w*)(?:: .*)? = (?:\d|b?[\"'])",
    re.MULTILINE,
)
"""Matches a version constant that a module defines as a literal."""
ELSEWHERE = {
    "cfs.fs.client.recovery_log": "test_recovery",
    "cfs.fs.membership.envelope": "test_damaged_directory",
    "cfs.fs.membership.moves": "test_address_moves",
    "cfs.fs.meta.mirror.copy_format": "test_metadata_mirror",
    "cfs.fs.meta.mirror.history": "test_metadata_mirror",
    "cfs.fs.store.history": "test_history",
    "cfs.fs.node.time_note": "test_trusted_time",
    "cfs.fs.meta.state.tracker": "test_recovery_point",
    "cfs.fs.backup.manifest": "test_repository",
    "cfs.fs.gateway.fuse.kernel.handover": "test_relay",
    "cfs.fs.root.reports.stored": "test_reports",
    "cfs.fs.gateway.nfs.handles": "test_nfs_formats",
    "cfs.fs.gateway.smb.permissions.overlay": "test_smb_permissions",
    "cfs.fs.gateway.smb.permissions.former_defaults": "test_smb_inheritance",
}
"""The stored formats whose version handling is tested elsewhere, and the test for each."""


def later(module, name, make):
    """Run an encoder with its format version patched to 2, to imitate a future release's data."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, name, 2)
        return make()


class Memory(MemoryDirectory):
    """An in-memory directory with one file, which also acts as a node's small state file."""

    def __init__(self, name, data):
        super().__init__()
        self.data = data
        self.write_whole(name, data)

    def read(self):
        return self.data

    def write(self, data):
        self.data = data


def kept(value):
    """Return a value with the checksum prefix that the LMDB store adds."""
    return struct.pack("<I", lmdb_store._crc(b"key", value)) + value


def stored(read):
    """Wrap a decoder so that it first verifies the LMDB store's checksum."""
    return lambda data: read(lmdb_store._check(Path("data.mdb"), b"key", data))


def log(*records):
    parts = encode_batch(records, sequence=1, offset=24, batch=1)
    return segment_header(1) + b"".join(parts)


def replay(data):
    wal = Wal(Memory("wal-0000000000000001", data))
    return [entry for group in wal.replayed.values() for entry in group.entries]


def logged(kind, data):
    return log(Record(Kind.ENTRIES, 1, (LogEntry(1, 1, kind, data),)))


def applied(read):
    """Read the entries of a Raft log, as a replica applies them."""
    return lambda data: [read(entry.data) for entry in replay(data)]


def json(**members):
    return msgspec.json.encode(members | {"check": check_of(members)})


def disk_identity():
    unchecked = identity.Identity(format=2, cluster_id="aa", node_id=1, disk_id="bb")
    return msgspec.json.encode(msgspec.structs.replace(unchecked, check=unchecked.checksum()))


def fragments(data):
    store = lmdb_store_of(data)
    return index.FragmentIndex(store)


def lmdb_store_of(data, version_key=b"Mformat"):
    """Return a fake LMDB store whose format version key holds the given checksummed bytes."""

    class Store:
        def get(self, key):
            value = stored(bytes)(data)
            return value if key == version_key else None

        def scan(self, *_):
            return iter(())

    return Store()


def framed(head):
    return head + crc32c(head).to_bytes(4, "big")


def first_words(data):
    header = frame.parse_header(data)
    return hello.agree(hello.decode(data[frame.HEADER_BYTES :])), header


def home(path, name, data):
    (path / "identity").mkdir(exist_ok=True)
    (path / name).write_bytes(data)
    return NodeDirectory(path)


def later_token():
    fields = [2, "later!"]  # six letters: base64 has no bits to spare
    packed = msgspec.msgpack.encode([*fields, crc32c(msgspec.msgpack.encode(fields))])
    return (token.PREFIX + token._text(packed)).encode()


def enrolment(text):
    return token.decode_tokens(text.decode("latin-1"))


def lmdb_file():
    """Return both meta pages of a file from an LMDB version with 24-byte page headers."""
    meta = bytes(24) + struct.pack("<II", 0xBEEFC0DE, 2)
    return (meta.ljust(4096, b"\0") + meta).ljust(8192, b"\0")


def opened(data):
    with tempfile.TemporaryDirectory() as path:
        (Path(path) / "data.mdb").write_bytes(data)
        lmdb_store.LmdbStore(Path(path)).close()


def secret_table(table):
    name = table.name

    def read_blob(blob):
        plain = wrapping.unwrap(KEY, blob, purpose=f"named/{name}")
        return table.decode(plain)

    return lambda: Vault(KEY, ENTROPY).wrap_named(name, b"\x92\x02\xa5later"), read_blob


def later_chunk():
    keys = derive(KEY)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encryption, "_WHOLE", encryption.VERSION + 1)
        return encryption.encrypt(keys, chunk_id(keys, b"plain"), b"plain")


SPECIMENS = {
    "cfs.core.data.encryption": (
        later_chunk,
        lambda blob: ChunkCipher({1: KEY}, 1).decrypt(
            ChunkCipher({1: KEY}, 1).chunk_id(b"plain"), 1, 5, blob
        ),
    ),
    "cfs.core.meta.acl": (lambda: kept(b"\x08later"), stored(acl.decode)),
    "cfs.core.meta.records": (
        lambda: kept(b"\x02" + COUNT.encode(Count(3), 1)[1:]),
        stored(COUNT.decode),
    ),
    "cfs.core.raft.membership": (
        lambda: logged(EntryKind.CONFIG, b"\x02later"),
        applied(decode_config),
    ),
    "cfs.core.root.commands": (
        lambda: logged(EntryKind.COMMAND, b"\x02later"),
        applied(lambda data: decode_committed(root_commands.decode, data, 1)),
    ),
    "cfs.core.root.records": (
        lambda: kept(b"\x02later"),
        stored(lambda value: root_records.decode(root_records.Counters, value)),
    ),
    "cfs.core.segment.container": (
        lambda: later(container, "VERSION", lambda: container.build([SEALED]))[0][:72],
        container.parse_table,
    ),
    "cfs.core.segment.record": (
        lambda: later(
            record,
            "RECORD_VERSION",
            lambda: record.encode_header(
                record.Record(
                    kind=record.RecordKind.FRAGMENT, payload_length=9, block_crcs=b"abcd"
                ),
                PLACE,
            ),
        ),
        lambda data: record.decode_header(data, PLACE),
    ),
    "cfs.fs.kv.pages": (lmdb_file, opened),
    "cfs.fs.meta.log.log_owner": (
        lambda: json(format=2, log_id="aa", more=1),
        lambda data: log_owner._expected_log_id(Memory("note", data)),
    ),
    "cfs.fs.meta.log.wal_format": (lambda: log(Record(9, 1, ["later"])), replay),
    "cfs.fs.root.access.gateways": secret_table(REGISTRY),
    "cfs.fs.root.access.api_tokens": secret_table(TOKENS),
    "cfs.fs.root.access.nfs": secret_table(EXPORTS),
    "cfs.fs.root.backups.catalog": secret_table(CATALOG),
    "cfs.fs.root.backups.checks": secret_table(CHECKS),
    "cfs.fs.root.cluster.maintenance.windows": secret_table(WINDOWS),
    "cfs.fs.root.provisioning.attachments": secret_table(HOLDERS),
    "cfs.fs.root.provisioning.grants": secret_table(GRANTS),
    "cfs.fs.root.provisioning.records": (lambda: json(format=2), claim_records.decode),
    "cfs.fs.root.backups.restores": secret_table(ATTEMPT),
    "cfs.fs.root.storage.segments.retained": secret_table(KEPT),
    "cfs.fs.root.access.oidc": secret_table(OIDC),
    "cfs.fs.root.access.origins": secret_table(ORIGINS),
    "cfs.fs.root.notifications.subscriptions": secret_table(SUBSCRIPTIONS),
    "cfs.fs.root.notifications.targets": secret_table(TARGETS),
    "cfs.fs.root.access.s3": secret_table(s3_commands.ACCESS),
    "cfs.fs.root.access.seals": secret_table(SEAL),
    "cfs.fs.root.access.sign_outs": secret_table(SIGN_OUTS),
    "cfs.fs.root.sites.overruling": secret_table(INCIDENT),
    "cfs.fs.root.access.smb": secret_table(smb_commands.SMB),
    "cfs.fs.store.identity": (
        disk_identity,
        lambda data: identity._find(Memory("cfs-disk.json", data), "the disk"),
    ),
    "cfs.fs.store.index": (lambda: kept(b"\x04"), fragments),
    "cfs.fs.store.dedupe.table": (
        lambda: kept(b"\x02"),
        lambda data: dedupe_table.Table(lmdb_store_of(data, b"N")),
    ),
    "cfs.core.segment.stub": (lambda: kept(b"\x02" + bytes(30)), stored(Stub.decode)),
    "cfs.fs.root.storage.tier.settings": secret_table(tier_settings.CONFIG),
    "cfs.fs.store.tier.objects": (
        lambda: with_check(b"CFSt\x02" + bytes(30)),
        lambda data: decode_owner(data, "the bucket"),
    ),
    "cfs.fs.store.last_state": (lambda: with_check(b"\x02" + bytes(20)), last_state.decode_file),
    "cfs.fs.store.disk_list": (
        lambda: json(format=2, disks={}),
        lambda data: disk_list.DiskList(Memory("note", data), "/node").read(),
    ),
    "cfs.net.frame": (
        lambda: framed(b"CFS\x02" + bytes(frame.encode(1))[4:36]),
        frame.parse_header,
    ),
    "cfs.net.hello": (
        lambda: bytes(frame.encode(1, hello.Hello(protocol_min=2, protocol_max=3))),
        first_words,
    ),
    "cfs.net.token": (
        later_token,
        enrolment,
    ),
    "cfs.net.wrapping": (
        lambda: b"\x02" + wrapping.wrap(KEY, b"secret", purpose="\x02key", entropy=ENTROPY)[1:],
        lambda data: wrapping.unwrap(KEY, data, purpose="key"),
    ),
}
"""For each stored format, a function giving sample bytes of a future version and the decoder."""
COVERED = {
    "cfs.fs.meta.log.wal_format": slice(
        24, None
    ),  # a later record is one in a damaged segment, too
    "cfs.core.raft.membership": slice(24, None),
    "cfs.core.root.commands": slice(24, None),
    "cfs.fs.kv.pages": slice(24, 32),
    "cfs.net.hello": slice(40),  # what follows is under TLS alone
}
"""The byte range that the corruption test alters, for stored formats where it is not all bytes."""
BY_NAME = {"version", "protocol"}
"""The disconnect reasons for a peer that uses a newer protocol version."""


def outcome(read, data):
    """Decode stored bytes; report whether they are readable, corrupt or from a newer release.

    The result is `read`, `damaged` or `newer`.
    """
    try:
        read(data)
    except CfsError as error:
        named = isinstance(error, Newer) or error.detail.get("reason") in BY_NAME
        return "newer" if named else "damaged"
    return "read"


@pytest.mark.parametrize("module", SPECIMENS)
def test_a_newer_version_is_distinguished_from_a_flipped_bit(module):
    make, read = SPECIMENS[module]
    whole = make()
    assert outcome(read, whole) == "newer"

    covered = range(len(whole))[COVERED.get(module, slice(None))]

    @settings(max_examples=40)
    @given(st.integers(covered[0] * 8, covered[-1] * 8 + 7))
    def flip(bit):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        assert outcome(read, bytes(damaged)) != "newer"

    flip()


@pytest.mark.parametrize("name", ["map", "identity/member"])
def test_a_newer_node_directory_is_distinguished_from_a_flipped_bit(name, tmp_path):
    def read(data):
        directory = home(tmp_path, name, data)
        return directory.load_map() if name == "map" else directory.membership()

    whole = with_check(b"\x63later")
    assert outcome(read, whole) == "newer"
    for bit in range(len(whole) * 8):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        assert outcome(read, bytes(damaged)) == "damaged"


def test_every_format_has_a_specimen():
    owned = {module for module, form in table.formats() if form.levels}
    assert owned == {*SPECIMENS, *ELSEWHERE, "cfs.fs.membership.directory"}


def test_the_page_lists_every_format():
    text = (ROOT / table.PAGE).read_text()
    assert text == table.page(text), "run 'make man'"


def test_every_version_in_the_code_is_of_a_format_in_the_table():
    owned = {f"{module.replace('.', '/')}.py" for module, _ in table.formats()}
    strays = []
    for path in sorted((ROOT / "cfs").rglob("*.py")):
        name = str(path.relative_to(ROOT))
        strays += [
            f"{name}: {called}: say it with a `Format`, or in OTHERS"
            for called in LITERAL.findall(path.read_text())
            if name not in OTHERS and not ("MAGIC" in called and name in owned)
        ]
    assert strays == []
