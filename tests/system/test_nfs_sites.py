"""`cfs up --nfs`: metrics, and file handles across a restart and a site failover."""

import errno
import json
import re
from contextlib import ExitStack

import pytest

from cfs.cli.up_metrics import TARGETS
from tests.system import nfs_wire as rpc
from tests.system.cluster import cfs, until
from tests.system.nfs_wire import NFS, Wire
from tests.system.test_metrics import metric_value
from tests.system.test_secondary import TINY, Site

pytestmark = pytest.mark.acceptance


def connect(started):
    """Connect to the gateway in the mount command that `cfs up` printed."""
    return Wire("127.0.0.1", int(re.search(r"mount -t nfs .*,port=(\d+)", started.stdout)[1]))


def test_a_handle_survives_a_restart_and_a_site_failover(tmp_path):
    east, west = (Site(tmp_path / name, name) for name in ("east", "west"))
    with ExitStack() as stack:
        stack.callback(east.down)
        stack.callback(west.down)
        with connect(east.up("--name", "east", "--shards", 1, "--nfs", *TINY)) as wire:
            (east.mount / "f").touch()
            file = wire.lookup(wire.mount("/"), b"f")
            write, read = (rpc.WRITE, file, 0, 0, 4, 0), (NFS, rpc.READ, file, 0, 0, 9)
            assert wire.status(*write, b"east", uid=0) == 0
        cfs("down", "--state", east.state)
        with connect(east.up("--metrics")) as wire:
            assert wire.call(*read).endswith(b"east")
            clients = 'cfs_gateway_clients{name="gateway",protocol="nfs"}'
            until(lambda: east.metric(clients) == 1, seconds=60, what=clients)
        targets = json.loads((east.state / TARGETS).read_text())
        (address,) = (t["targets"][0] for t in targets if t["labels"]["instance"] == "gateway")
        assert metric_value(address, "cfs_nfs_read_bytes_total") == 4
        west.follow(east)
        with connect(west.up("--nfs")) as wire:
            assert wire.call(*read).endswith(b"east")
            assert wire.status(*write, b"west", uid=0) == errno.EROFS
            west.admin("failover", "west")
            until(lambda: wire.status(*write, b"west", uid=0) == 0, seconds=60, what="a write")
        assert (west.mount / "f").read_bytes() == b"west"


def test_the_exports_keys_and_shares_of_a_volume_follow_it_to_the_other_site(tmp_path):
    east, west = (Site(tmp_path / name, name) for name in ("east", "west"))
    with ExitStack() as stack:
        stack.callback(east.down)
        stack.callback(west.down)
        with connect(east.up("--name", "east", "--shards", 1, "--nfs", *TINY)) as wire:
            east.admin("volume", "create", "red")
            east.admin("s3", "key", "create", "--volume", "red")
            east.admin("smb", "share", "add", "red", "/", "--volume", "red")
            export = ("/", "--volume", "red", "--to", "127.0.0.1", "--squash", "none")
            east.admin("nfs", "export", "add", *export)
            top = wire.mount("/.volumes/red")
            assert wire.status(rpc.CREATE, top, b"f", 0, *rpc.NO_ATTRIBUTES, uid=0) == 0
            file = wire.lookup(top, b"f")
            write, read = (rpc.WRITE, file, 0, 0, 4, 2), (NFS, rpc.READ, file, 0, 0, 9)
            assert wire.status(*write, b"east", uid=0) == 0
        west.follow(east)
        with connect(west.up("--nfs")) as wire:
            until(lambda: wire.call(*read, uid=0).endswith(b"east"), seconds=60, what="a read")
            west.admin("failover", "west")
            until(lambda: wire.status(*write, b"west", uid=0) == 0, seconds=60, what="a write")
        for kind in (("s3", "key"), ("smb", "share")):
            listed = cfs(*kind, "list", "--volume", "red", "--json", "--dir", west.state / "admin")
            assert len(json.loads(listed.stdout)) == 1
