"""Two tenants on a real cluster: their programs work, and neither reaches the other's files."""

import errno
import json
import os
import sqlite3
import subprocess
from contextlib import closing

import pytest
import trio

from cfs.core.api import meta, root
from cfs.core.api.methods import META_GETATTR, ROOT_RENEW, ROOT_WEB
from cfs.core.errors import FsError, Malformed, Refused
from cfs.core.ids import ROOT_GROUP, ROOT_INO, shard_of
from cfs.fs.node.client_node import open_files
from tests.system.cluster import cfs, run, until

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2)
GIT = ("git", "-c", "user.name=t", "-c", "user.email=t@example.com", "-C")
pytestmark = pytest.mark.acceptance


def admin(cluster, *words):
    return cfs(*words, "--dir", cluster.state / "admin")


@pytest.fixture(scope="module")
def mounts(cluster):
    """Two mounts of `red`, one of `blue`, and a plain one that is older than the volumes."""
    base = cluster.mount.parent
    found = {"plain": cluster.second_mount(base / "plain")}
    (found["plain"] / "early").mkdir()
    for name in ("red", "blue"):
        admin(cluster, "volume", "create", name, "--quota", "1G")
    admin(cluster, "trash", "keep", "1h")
    for name, volume in (("red", "red"), ("red2", "red"), ("blue", "blue")):
        found[name] = cluster.second_mount(base / name, options=["--volume", volume])
    return found


@pytest.mark.parametrize("name", ["red", "blue", "plain"])
def test_git_and_rsync(mounts, tmp_path, name):
    top = mounts[name]
    for directory in (top, tmp_path):  # rsync copies it
        os.setxattr(directory, "user.cfs.spread", b"1")
    for number in range(24):
        path = tmp_path / f"d{number % 6}" / f"f{number}"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(os.urandom(number * 3000))
        os.setxattr(path, "user.number", b"%d" % number)
    os.link(tmp_path / "d0/f6", tmp_path / "d1/linked")
    run("rsync", "-aHX", "--no-perms", f"{tmp_path}/", top)
    assert len({shard_of(path.stat().st_ino) for path in top.glob("d?")}) == 2
    run(*GIT, top, "init", "-q")
    run(*GIT, top, "add", ".")
    run(*GIT, top, "commit", "-qm", "first")
    for number in range(1, 6):  # some of these span the shards
        run(*GIT, top, "mv", f"d{number}", f"d0/moved{number}")
    run(*GIT, top, "commit", "-qm", "second")
    run(*GIT, top, "gc", "-q")
    run(*GIT, top, "checkout", "-q", "HEAD~1")
    seen = mounts["red2"] if name == "red" else top
    run(*GIT, seen, "fsck", "--strict")
    assert not run("rsync", "-rcni", f"{tmp_path}/", seen).stdout


def test_sqlite_and_flock_between_two_mounts_of_a_tenant(mounts):
    first, second = mounts["red"] / "db", mounts["red2"] / "db"
    with closing(sqlite3.connect(first)) as one, closing(sqlite3.connect(second)) as other:
        one.execute("create table t (n)")
        for number in range(20):
            with (one, other)[number % 2] as database:
                database.execute("insert into t values (?)", (number,))
        assert one.execute("select count(*) from t").fetchone() == (20,)
        assert other.execute("pragma integrity_check").fetchone() == ("ok",)
    command = ["flock", mounts["red"] / "lock", "sh", "-c", "echo held; cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"held\n"
        assert run("flock", "-n", mounts["red2"] / "lock", "true", check=False).returncode == 1
        run("flock", "-n", mounts["blue"] / "lock", "true")
        with subprocess.Popen(["flock", "-w", "30", mounts["red2"] / "lock", "true"]) as waiter:
            holder.stdin.close()
    assert waiter.returncode == 0


def test_a_tenant_s_certificate_reaches_no_other_inode(cluster, mounts):
    for name in ("blue", "plain"):
        (mounts[name] / "private").write_text("secret")
    inos = [ROOT_INO, *((mounts[name] / "private").stat().st_ino for name in ("blue", "plain"))]

    async def probe(directory):
        async with open_files(directory) as files:
            call, deadline = files.client.router.call, files.client.deadline()
            for ino in inos:
                request = meta.GetAttr(shard=shard_of(ino), session=0, ino=ino)
                with pytest.raises(FsError, match=f"inode {ino} does not exist"):
                    await call(shard_of(ino) + 1, META_GETATTR, request, deadline=deadline)
                with pytest.raises(FsError) as error:
                    await files.open(ino, os.O_RDWR | os.O_TRUNC)
                assert error.value.errno in (errno.ENOENT, errno.ESTALE)
            for csr in (b"", b"\x30\x82\xff\xff", bytes(100_000)):
                with pytest.raises(Malformed):
                    await call(
                        ROOT_GROUP, ROOT_RENEW, root.RenewCertificate(csr=csr), deadline=deadline
                    )
            request = root.RenewCertificate(csr=b"", administrator="me")
            with pytest.raises(Refused, match="only a metadata node"):
                await call(ROOT_GROUP, ROOT_RENEW, request, deadline=deadline)
            with pytest.raises(Refused, match="may not call"):
                await call(
                    ROOT_GROUP,
                    ROOT_WEB,
                    root.MakeWebCertificate(csr=b"", names=()),
                    deadline=deadline,
                )

    trio.run(probe, cluster.join("rogue", options=["--volume", "red"]))
    assert (mounts["blue"] / "private").read_text() == "secret"


def test_the_status_shows_a_member_only_its_own(cluster, mounts):
    (mounts["blue"] / "data").write_bytes(bytes(5 << 20))
    tenant, plain = cluster.join("viewer", options=["--volume", "blue"]), cluster.join("plainer")

    def status(directory):
        return cfs("status", "--json", "--dir", directory).stdout

    until(
        lambda: json.loads(status(tenant))["bytes"]["logical"] >= 5 << 20,
        seconds=20,
        what=lambda: status(tenant),
    )
    assert json.loads(status(tenant))["volume"] == "blue"
    assert "volume blue: " in cfs("status", "--dir", tenant).stdout
    assert '"red2"' in status(cluster.state / "admin")
    assert "red2" not in status(tenant) + status(plain)
    assert json.loads(status(tenant))["bytes"]["deduplicated"] == 0
    assert os.statvfs(mounts["blue"]).f_blocks * os.statvfs(mounts["blue"]).f_frsize == 1 << 30
    assert ".volumes" not in run("ls", "-laR", mounts["plain"]).stdout
    admin(cluster, "admin", "fsck")
