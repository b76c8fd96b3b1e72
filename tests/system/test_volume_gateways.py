"""S3, NFS and SMB clients in two volumes and the default one, beside the tenants' mounts.

The cluster begins with a gateway of the default volume only, as after an upgrade.
"""

import contextlib
import ctypes
import errno
import fcntl
import json
import os
import random
import re
import time
import urllib.error
import urllib.request
from pathlib import Path

import boto3
import msgspec
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from cfs.cli.calls import call_root
from cfs.core.api.attr import Attr
from cfs.core.api.methods import ROOT_KEYS, ROOT_SMB
from cfs.core.api.root import GetVolumeKeys
from cfs.core.api.smb import Poll
from cfs.fs.gateway.nfs import handles
from cfs.fs.gateway.smb.links import CLIMB_MAX
from cfs.fs.trash.calls import TRASH
from tests.guests.gateways import PORTS, SERVICE, Rig
from tests.guests.network import SUBNET
from tests.system import nfs_wire as rpc
from tests.system.cluster import run, until
from tests.system.libnfs import GRANTED, Client, Locker
from tests.system.samba import PASSWORD, needs, smbclient, smbclient_words

pytestmark = [pytest.mark.acceptance, needs("smbd", "smbclient", "rclone", "nfs-ls")]
UIDS = {"default": 0, "red": 5001, "blue": 5002}
LOGINS = {"default": "root", "red": "rita", "blue": "ben"}
URL = f"http://{SERVICE}:{PORTS['s3']}"
MIB, STALE = 1 << 20, 70


class Tenants:
    """The volumes `red` and `blue`, and all of `default`, served by every protocol."""

    def __init__(self, rig):
        self.rig, self.admin, self.limited = rig, rig.admin, rig.gateways[0]
        self.mounts, self.keys = {"default": rig.cluster.mount}, {}
        self.admin("volume", "create", "red")
        self.admin("volume", "create", "blue", "--quota", "64M")
        for name in ("red", "blue"):
            mount = rig.cluster.second_mount(rig.base / name, options=["--volume", name])
            os.chown(mount, UIDS[name], UIDS[name])
            self.mounts[name] = mount
        self.refusals = [
            self.failing("nfs", "export", "add", "/", "--volume", "red", "--to", SUBNET),
            self.failing("smb", "share", "add", "red", "/", "--volume", "red"),
        ]
        self.gateway = rig.add_gateway()
        until(lambda: len(self.listed("gateway")) == 2, seconds=60, what="both gateways report")
        for name, mount in self.mounts.items():
            (mount / "secret").write_text(f"the secret of {name}")
            self._serve(name)
        until(self.gateway.serves, seconds=60, what="the address moves to the new gateway")
        until(lambda: "secret" in self.smb("blue", "ls"), seconds=90, what="Samba moves")

    def _serve(self, name):
        volume, user = ("--volume", name), ("--user", UIDS[name])
        self.keys[name] = json.loads(self.admin("s3", "key", "create", *volume, *user, "--json"))
        self.admin("nfs", "export", "add", "/", *volume, "--to", SUBNET, "--squash", "none")
        self.admin(
            "smb", "user", "add", LOGINS[name], *volume, *user, "--password-stdin", input=PASSWORD
        )
        self.admin("smb", "share", "add", name, "/", *volume)

    def failing(self, *words, **options):
        directory = self.rig.cluster.state / "admin"
        done = self.rig.cluster.cfs(*words, "--dir", directory, check=False, **options)
        assert done.returncode
        assert "Traceback" not in done.stderr
        return " ".join(done.stderr.split())

    def listed(self, *words):
        return json.loads(self.admin(*words, "list", "--json"))

    def s3(self, name):
        return boto3.client(
            "s3",
            endpoint_url=URL,
            region_name="us-east-1",
            aws_access_key_id=self.keys[name]["access"],
            aws_secret_access_key=self.keys[name]["secret"],
            config=Config(proxies={}, retries={"total_max_attempts": 1}),
        )

    def smb(self, name, commands, *, share="", server=SERVICE):
        login = f"{LOGINS[name]}%{PASSWORD}"
        done = smbclient(server, 445, share or name, commands, login=login, check=False)
        return done.stdout + done.stderr


def export_of(name):
    return "/" if name == "default" else f"/.volumes/{name}"


def nfs(name):
    return Client(SERVICE, export_of(name), UIDS[name])


def errno_of(function, *arguments):
    with pytest.raises(OSError) as raised:
        function(*arguments)
    return raised.value.errno


def code_of(function, **parameters):
    with pytest.raises(ClientError) as raised:
        function(**parameters)
    return raised.value.response["Error"]["Code"]


def anonymous(url):
    """Return the status and the body of a GET without a signature of its own."""
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, re.search("<Code>(.*)</Code>", error.read().decode())[1]


@pytest.fixture(scope="module")
def tenants(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        base = tmp_path_factory.mktemp("volumes")
        rig = Rig(stack, base, gateways=1, token=("--volume", "default"))
        own = Path("/proc/thread-self/ns/net")
        with own.open() as outside, rig.hub.call(own.open) as inside:
            assert ctypes.CDLL(None).setns(inside.fileno(), 0) == 0
            try:
                yield Tenants(rig)
            finally:
                assert ctypes.CDLL(None).setns(outside.fileno(), 0) == 0
        for gateway in rig.gateways:
            assert "Traceback" not in gateway.log.read_text()


def test_a_gateway_of_the_default_volume_learns_and_takes_nothing(tenants):
    advice = "can serve only the default volume: run cfs gateway allow-volumes gateway2"
    assert all(advice in refusal for refusal in tenants.refusals)
    assert advice in " ".join(tenants.rig.cluster.status()["problems"])
    assert not tenants.limited.serves()
    assert "secret of red" in tenants.smb(
        "red", "get secret -", server=tenants.limited.host.address
    )

    everything = GetVolumeKeys(access=True, nfs=True, smb=True)
    whole = call_root(tenants.gateway.directory, ROOT_KEYS, everything)
    hidden = [whole.nfs.volumes_key, b"rita", b"blue", b".volumes"]
    hidden.append(tenants.keys["red"]["access"].encode())
    assert all(one in msgspec.msgpack.encode(whole) for one in hidden)
    for directory in (tenants.limited.directory, tenants.rig.cluster.join("mnt")):
        reply = call_root(directory, ROOT_KEYS, everything)
        assert [key.access for key in reply.access.keys] == [tenants.keys["default"]["access"]]
        assert not [one for one in hidden if one in msgspec.msgpack.encode(reply)]
    table = call_root(tenants.limited.directory, ROOT_SMB, Poll(resigns=True)).table
    assert [share.name for share in table.shares] == ["data", "default"]
    assert [user.name for user in table.users] == ["ann", "bob", "root"]


def test_each_volume_has_its_own_buckets(tenants, tmp_path):
    data = random.Random(1).randbytes(9 * MIB)  # a multipart upload
    (tmp_path / "big").write_bytes(data)
    for name, mount in tenants.mounts.items():
        s3 = tenants.s3(name)
        s3.create_bucket(Bucket="photos", ObjectLockEnabledForBucket=True)
        s3.create_bucket(Bucket=f"only-{name}")
        s3.put_object(Bucket="photos", Key="a/who", Body=b"older")
        s3.put_object(Bucket="photos", Key="a/who", Body=name, ObjectLockLegalHoldStatus="ON")
        assert (mount / "photos/a/who").read_text() == name
        assert errno_of((mount / "photos/a/who").unlink) == errno.EPERM
    red = tenants.s3("red")
    red.upload_file(str(tmp_path / "big"), "only-red", "big")
    assert (tenants.mounts["red"] / "only-red/big").read_bytes() == data
    assert [bucket["Name"] for bucket in red.list_buckets()["Buckets"]] == ["only-red", "photos"]
    assert len(red.list_object_versions(Bucket="photos")["Versions"]) == 2
    for source in ("only-blue/x", "blue:photos/a/who", ".volumes/blue/secret", "../blue/secret"):
        for s3 in (red, tenants.s3("default")):
            assert (
                code_of(s3.copy_object, Bucket="photos", Key="x", CopySource=source)
                == "NoSuchBucket"
            )
    url = red.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "a/who"})
    assert anonymous(url) == (200, "red")

    key = tenants.keys["blue"]
    options = f"endpoint='{URL}',access_key_id={key['access']},secret_access_key={key['secret']}"
    rclone = ("env", "-i", "rclone", "--config=/dev/null")
    run(*rclone, "copy", tmp_path / "big", f":s3,provider=Other,{options}:only-blue")
    assert (tenants.mounts["blue"] / "only-blue/big").read_bytes() == data
    tenants.s3("default").delete_bucket(Bucket="only-default")


def test_bucket_paths_and_public_access_stay_in_their_volume(tenants):
    red, default = tenants.s3("red"), tenants.s3("default")
    tenants.admin("s3", "bucket", "create", "site", "--volume", "red", "--user", UIDS["red"])
    tenants.admin("s3", "bucket", "create", "closed", "--volume", "red")
    red.put_object(Bucket="site", Key="index", Body=b"hello")
    tenants.admin("s3", "bucket", "set", "site", "--volume", "red", "--public")
    assert anonymous(f"{URL}/red:site/index") == (200, "hello")
    assert anonymous(f"{URL}/site/index") == (404, "NoSuchBucket")
    for bucket in ("red:closed", "red:absent", "blue:site", "absent:site"):
        assert anonymous(f"{URL}/{bucket}/index") == (403, "AccessDenied")

    tenants.admin("s3", "bucket", "set", "everything", "--path", tenants.mounts["default"])
    assert (
        code_of(default.get_object, Bucket="everything", Key=".volumes/red/secret") == "NoSuchKey"
    )
    keys = [row["Key"] for row in default.list_objects_v2(Bucket="everything")["Contents"]]
    assert "secret" in keys
    assert not [key for key in keys if "volumes" in key]
    assert [(row["volume"], row["name"]) for row in tenants.listed("s3", "bucket")] == [
        ("red", "site"),
        ("default", "everything"),
    ]


def test_an_export_shows_its_volume_with_snapshots_locks_and_quota(tenants):
    mount = tenants.mounts["blue"]
    with nfs("blue") as blue:
        blue.put("/plan", b"draft")
        assert (mount / "plan").read_bytes() == b"draft"
        tenants.admin("snapshot", "create", "before", mount)
        blue.put("/plan", b"final")
        assert blue.get("/.snapshots/before/plan") == b"draft"
        assert Locker(SERVICE, "a-client").lock(blue.handle("/plan")) == GRANTED
        with (mount / "plan").open("r+b") as file, pytest.raises(BlockingIOError):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    summary = run("nfs-ls", "--summary", f"nfs://{SERVICE}/.volumes/blue").stdout
    assert f"of {64 * MIB} bytes free" in " ".join(summary.split())


def test_no_handle_or_name_leads_from_one_export_into_another_volume(tenants):
    tenants.admin("snapshot", "create", "whole", tenants.mounts["default"])
    with nfs("default") as default:
        assert ".volumes" not in default.names("/") + default.names("/.snapshots/whole")
        for path in ("/.volumes", "/.snapshots/whole/.volumes"):
            assert errno_of(default.stat, path) == errno.ENOENT
    with rpc.Wire(SERVICE) as wire:
        top, red = wire.mount("/"), wire.mount("/.volumes/red")
        assert wire.lookup(red, b"..") == red
        assert (
            wire.status(rpc.CREATE, top, b".volumes", 0, *rpc.NO_ATTRIBUTES, uid=0) == errno.EEXIST
        )
        # Every client of the default volume can obtain this key.
        directory = tenants.rig.cluster.join("mnt")
        key = call_root(directory, ROOT_KEYS, GetVolumeKeys(nfs=True)).nfs.handle_key

        def signed(export, file):
            root, ino = (int.from_bytes(one, "big") for one in (export[1:9], file[9:17]))
            blank = dict.fromkeys(Attr.__struct_fields__, 0)
            attr = Attr(**blank | {"ino": ino, "generation": int.from_bytes(file[17:21], "big")})
            return wire.status(rpc.GETATTR, handles.encode(key, root, attr))

        assert signed(top, wire.lookup(top, b"secret")) == 0
        assert signed(top, wire.lookup(red, b"secret")) == STALE
        assert signed(red, wire.lookup(red, b"secret")) == STALE


def test_a_share_serves_its_volume_to_that_volumes_users(tenants):
    mount = tenants.mounts["blue"]
    tenants.smb("blue", f"mkdir sub; put {__file__} sub/report; scopy sub/report copy")
    run("cmp", __file__, mount / "copy")
    assert (mount / "copy").stat().st_uid == UIDS["blue"]
    (mount / "sub/up").symlink_to("../secret")
    assert "secret of blue" in tenants.smb("blue", "get sub/up -")
    assert f"{64 * MIB // 1024} blocks of size 1024" in tenants.smb("blue", "ls")
    tenants.admin("snapshot", "create", "shared", mount)
    (mount / "copy").write_text("changed")
    version = re.findall(r"^@GMT\S+$", tenants.smb("blue", "allinfo copy"), re.MULTILINE)[0]
    assert "beside the tenants' mounts" in tenants.smb("blue", f"get {version}/copy -")

    for user, share in (("red", "blue"), ("default", "blue"), ("blue", "default")):
        assert "ACCESS_DENIED" in tenants.smb(user, "ls", share=share)
    words = smbclient_words(SERVICE, 445, "", f"rita%{PASSWORD}")[:-1]
    assert re.findall(r"Disk\|(\w+)", run(*words, "-g", "-L", SERVICE).stdout) == ["red"]
    add = ("smb", "user", "add", "rita", "--user", 7, "--password-stdin")
    assert "another volume" in tenants.failing(*add, input=PASSWORD)


def test_no_name_or_link_leads_from_one_share_into_another_volume(tenants):
    default, red = tenants.mounts["default"], tenants.mounts["red"]
    (default / "into").symlink_to(".volumes/red/secret")
    tenants.admin("snapshot", "create", "versions", default)
    version = re.findall(r"^@GMT\S+$", tenants.smb("default", "allinfo secret"), re.MULTILINE)[0]
    assert "secret of default" in tenants.smb("default", f"get {version}/secret -")
    hidden = ".volumes/red/secret"
    for path in ("into", hidden, f"{version}/{hidden}", f".snapshots/{version}/{hidden}"):
        assert "NT_STATUS" in tenants.smb("default", f"get {path} -")
        assert "NT_STATUS" in tenants.smb("default", f"scopy {path} stolen")

    (red / "inner").mkdir()
    tenants.admin("smb", "share", "add", "inner", red / "inner")
    until(lambda: "blocks" in tenants.smb("red", "ls", share="inner"), seconds=60, what="a share")
    for target in ("../blue", "../..", "/".join([".."] * CLIMB_MAX)):
        (red / "inner").rmdir()
        (red / "inner").symlink_to(target)  # Samba follows it until the gateway notices
        assert "the secret" not in tenants.smb("red", "get secret -", share="inner")
        (red / "inner").unlink()
        (red / "inner").mkdir()
        until(lambda: "blocks" in tenants.smb("red", "ls", share="inner"), seconds=60, what="again")
    (red / "inner").rmdir()

    def problems():
        return " ".join(tenants.rig.cluster.status()["problems"])

    until(lambda: "share of /.volumes/red/inner" in problems(), seconds=30, what=problems)
    plain = tenants.rig.cluster.cfs("status", "--json", "--dir", tenants.limited.directory)
    assert "inner" not in plain.stdout
    tenants.admin("smb", "share", "remove", "inner")


def test_the_trash_of_a_share_holds_no_file_of_another_volume(tenants):
    tenants.admin("trash", "keep", "1d")
    for name, mount in tenants.mounts.items():
        (mount / f"dropped-by-{name}").write_text(f"the secret of {name}")
        tenants.rig.cluster.cfs("sync", mount)
        (mount / f"dropped-by-{name}").unlink()
    trash = tenants.mounts["red"] / TRASH
    (entry,) = until(lambda: list(trash.glob("*dropped*")), seconds=60, what="red's trash")
    listing = tenants.smb("default", f"ls {TRASH}/*; get {TRASH}/{entry.name} -")
    assert "dropped-by-default" in listing
    assert "by-blue" not in listing
    assert "secret of red" not in listing
    for name in ("default", "red"):
        with nfs(name) as client:
            assert errno_of(client.stat, f"/{TRASH}") == errno.ENOENT


def test_commands_refuse_what_would_cross_or_break_a_volume(tenants):
    refusal = tenants.failing("volume", "remove", "blue", "--yes")
    assert all(f"{kind} " in refusal for kind in ("S3 key", "NFS export", "SMB share"))
    for words, expected in (
        (("s3", "key", "create", "--volume", "green"), "no volume 'green'"),
        (("nfs", "export", "add", "/.volumes", "--to", SUBNET), "holds all volumes"),
        (("nfs", "export", "add", "/../blue", "--volume", "red", "--to", SUBNET), "'..'"),
        (("smb", "share", "add", "blue", "/", "--volume", "red"), "another volume"),
        (
            ("smb", "share", "add", "new", "/", "--volume", "red", "--allow", "ben"),
            "another volume",
        ),
    ):
        assert expected in tenants.failing(*words)
    tenant = tenants.rig.cluster.join("laptop", options=["--volume", "red"])
    serve = ("serve", "gateway", "--s3", "127.0.0.1:9001", "--dir", tenant)
    assert "client of one volume" in tenants.rig.cluster.cfs(*serve, check=False).stderr
    tenants.s3("blue").create_bucket(Bucket="full")
    big = {"Bucket": "full", "Key": "big", "Body": bytes(65 * MIB)}
    assert code_of(tenants.s3("blue").put_object, **big) == "QuotaExceeded"


def test_every_protocol_keeps_to_the_limits_of_a_volume(tenants, tmp_path):
    data, s3 = random.Random(2).randbytes(6 * MIB), tenants.s3("red")
    (tmp_path / "data").write_bytes(data)
    s3.create_bucket(Bucket="paced")

    def seconds(action):
        began = time.monotonic()
        action()
        return time.monotonic() - began

    with nfs("red") as red:
        tenants.admin("volume", "set", "red", "--bandwidth", "1M")
        time.sleep(3)
        transfers = {
            "S3 write": lambda: s3.put_object(Bucket="paced", Key="s3", Body=data),
            "S3 read": lambda: len(s3.get_object(Bucket="paced", Key="s3")["Body"].read()),
            "NFS write": lambda: red.put("/paced/nfs", data),
            "NFS read": lambda: red.get("/paced/nfs"),
            "SMB write": lambda: tenants.smb("red", f"put {tmp_path}/data paced/smb"),
            "SMB read": lambda: tenants.smb("red", f"get paced/s3 {tmp_path}/back"),
        }
        # The last request is paid for afterwards.
        assert not [name for name, action in transfers.items() if seconds(action) < 3]
        tenants.admin("volume", "set", "red", "--bandwidth", "none", "--operations", "5")
        time.sleep(3)
        requests = {
            "S3": lambda: [s3.head_bucket(Bucket="paced") for _ in range(25)],
            "NFS": lambda: [red.stat("/secret") for _ in range(25)],
            "SMB": lambda: tenants.smb("red", "get secret -;" * 25),
        }
        assert not [name for name, action in requests.items() if seconds(action) < 3.5]
    tenants.admin("volume", "set", "red", "--operations", "none")
    assert (tmp_path / "back").read_bytes() == data
    for name in ("s3", "nfs", "smb"):
        assert (tenants.mounts["red"] / "paced" / name).read_bytes() == data


def test_an_allowed_gateway_takes_over_all_volumes(tenants):
    with nfs("red") as red:
        assert "once you restart it" in tenants.admin("gateway", "allow-volumes", "gateway2")
        tenants.limited.stop()
        tenants.limited.start()
        assert "already" in tenants.admin("gateway", "allow-volumes", "gateway2")
        tenants.gateway.kill()
        tenants.gateway.host.ip("link set eth0 down")
        until(tenants.limited.serves, seconds=60, what="the address moves")
        assert red.get("/secret") == b"the secret of red"
    until(lambda: "of red" in tenants.smb("red", "get secret -"), seconds=90, what="Samba moves")
    assert tenants.s3("red").list_buckets()["Buckets"] is not None
    assert "no member" in tenants.failing("gateway", "allow-volumes", "mnt")
