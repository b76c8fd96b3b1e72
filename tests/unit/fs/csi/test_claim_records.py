"""The stored bytes of a claim's record."""

import msgspec

from cfs.core.api.provisioning import ClaimOptions, Kind
from cfs.fs.root.provisioning import records

GOLDEN = (
    b'{"size":5,"settings":["ssd",504,1,2,3],"source":["snapshots","s"],"label":"shop/db",'
    b'"cut_ms":7,"ready":true}'
)


def test_the_stored_bytes_are_unchanged():
    record = records.Record(
        size=5,
        settings=ClaimOptions(storage_class="ssd", mode=0o770, uid=1, gid=2, inodes=3),
        source=(Kind.SNAPSHOT, "s"),
        label="shop/db",
        cut_ms=7,
        ready=True,
    )
    assert (msgspec.json.encode(record), records.decode(GOLDEN)) == (GOLDEN, record)
    assert records.XATTR == b"user.cfs.claim"
    with_modes = msgspec.structs.replace(record, modes=(3, 5))
    assert msgspec.json.encode(with_modes) == GOLDEN[:-1] + b',"modes":[3,5]}'
