"""NFS file handles, attribute encoding, and the ids that all releases must derive alike."""

import errno
from contextlib import suppress
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cfs.core.api.meta import Attr, SetAttr
from cfs.core.errors import FsError
from cfs.core.lock_hosts import host_id
from cfs.core.meta.attributes import check_values
from cfs.fs.gateway.nfs import encoding, handles
from cfs.fs.root.access.gateways import REGISTRY, Registry
from cfs.fs.root.access.nfs import EXPORTS
from cfs.net.oncrpc.message import Origin, decode_call
from cfs.net.oncrpc.xdr import FALSE, TRUE, Decoder, XdrError
from tests.system.nfs_wire import NFS, REMOVE, message, pack

KEY = bytes(range(32))
ATTR = Attr(
    ino=5,
    mode=0o100644,
    nlink=1,
    uid=0,
    gid=0,
    rdev=0,
    size=0,
    allocated=0,
    atime_ns=0,
    mtime_ns=0,
    ctime_ns=0,
    btime_ns=0,
    generation=7,
    version=1,
    data_version=1,
)


def test_handles_and_ids_never_change():
    call = decode_call(message(NFS, REMOVE, b"", xid=1), Origin("192.0.2.7", 1, "", tcp=True))
    assert handles.encode(KEY, 1, ATTR).hex() == (
        "0100000000000000010000000000000005000000074206f0a2796b7b4d0f09d3"
    )
    assert handles.file_system_id(KEY, 1) == 0x999C1600B0EBB661
    assert call.fingerprint().hex() == "547f6462577fe69f79eb8405397c50fb"
    assert (
        host_id("192.0.2.7", b"Client.example")
        == host_id("192.0.2.7", b"client")
        == 0x80C00002076239ED
    )


def test_a_handle_with_any_bit_changed_or_from_another_cluster_is_stale():
    handle = handles.encode(KEY, 1, ATTR)
    assert handles.decode(KEY, handle) == (1, 5, 7)
    changed = [(int.from_bytes(handle) ^ 1 << bit).to_bytes(32) for bit in range(256)]
    for other in *changed, handles.encode(bytes(32), 1, ATTR):
        with pytest.raises(FsError) as raised:
            handles.decode(KEY, other)
        assert raised.value.errno == errno.ESTALE


@given(st.lists(st.sampled_from([0, 0, 1, 1, 2, 10**9, 2**32 - 1]), min_size=4, max_size=15))
def test_decoded_attributes_are_in_range(words):
    with suppress(XdrError):
        new = encoding.decode_attributes(Decoder(pack(*words)), 1)
        check_values(SetAttr(ino=5, **new._replace(size=None)._asdict()))


@given(st.integers(-(2**63), 2**63 - 1))
def test_every_stored_time_can_be_encoded(time_ns):
    assert len(encoding.fattr(replace(ATTR, atime_ns=time_ns, mtime_ns=time_ns), 1)) == 84


def test_earlier_attributes_are_omitted_if_another_change_came_between():
    assert encoding.wcc(ATTR, replace(ATTR, version=2), 1).startswith(TRUE)
    assert encoding.wcc(ATTR, replace(ATTR, version=3), 1).startswith(FALSE)


def test_the_tables_of_level_4_stay_readable():
    def vault(table):
        return SimpleNamespace(unwrap_named=lambda *_: msgspec.msgpack.encode([1, table]))

    export = {
        "path": "/a",
        "ino": 5,
        "network": "192.0.2.0/24",
        "read_only": True,
        "squash": "all",
        "insecure_ports": False,
    }
    table = EXPORTS.read(vault([KEY, [export]]), None)
    assert (table.handle_key, msgspec.to_builtins(table.exports)) == (KEY, (export,))
    registry = REGISTRY.read(vault([["192.0.2.10"], ["a"]]), None)
    assert registry == Registry(addresses=("192.0.2.10",), names=("a",))
    assert REGISTRY.read(vault([[], [], ["s3.example"]]), None).domains == ("s3.example",)
