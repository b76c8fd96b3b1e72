"""Two sites on this machine: replication, failover and failback."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cfs.cli.calls import call_admin
from cfs.core.api.admin import TokenCreate
from cfs.net.certificates import Authority
from cfs.net.system import SystemEntropy
from cfs.net.token import issue_token
from tests.system.cluster import LENIENT, Cluster, cfs, cfs_json, full, make_accessible, until

SMALL = ("--meta", 1, "--groups", 32)
OTHER = ("--storage", *full((6, "--profile", "4+2"), (2, "--profile", "1+1")))
"""The `cfs up` options of the secondary test site, whose erasure profile is not the primary's."""
FILES = full(2000, 60)
LATE = full(20_000, 200)
MANY = full(100_000, 100)
FAILBACK_S = full(300, 100)
"""A failback compares and copies all metadata: about 1 ms for each file, on a core of 2 GHz."""
LARGE = ("late", "many")
"""Large test directories that are compared between sites by listing, not by file contents."""


def site_status(cluster: Cluster) -> dict:
    return json.loads(cfs_json("site", "status", "--dir", cluster.state / "admin").stdout)


def tree(cluster: Cluster) -> dict[str, Any]:
    """Describe the whole tree: inode numbers, modes, links, times, xattrs and contents."""
    entries: dict[str, Any] = {}
    for top, directories, files in os.walk(cluster.mount):
        directories[:] = [name for name in directories if name not in LARGE]
        for name in [*directories, *files]:
            path = Path(top, name)
            with contextlib.suppress(OSError):  # the next recovery point may remove the file
                is_file = path.is_file() and not path.is_symlink()
                info = path.lstat()
                entries[str(path.relative_to(cluster.mount))] = (
                    info.st_ino,
                    info.st_mode,
                    info.st_nlink,
                    info.st_size,
                    info.st_mtime_ns,
                    sorted((n, os.getxattr(path, n)) for n in os.listxattr(path) if is_file),
                    hashlib.sha256(path.read_bytes()).digest() if is_file else b"",
                )
    return entries


def listing(directory: Path) -> dict[str, tuple[int, int, int]]:
    """Describe a large directory by inode numbers, sizes and times."""
    return {
        path.name: (info.st_ino, info.st_size, info.st_mtime_ns)
        for path in directory.iterdir()
        if (info := path.stat())
    }


def until_seen(cluster: Cluster, moment_ms: int) -> None:
    until(
        lambda: (site_status(cluster).get("moment_ms") or 0) > moment_ms,
        seconds=90,
        what=lambda: f"a newer recovery point arrives: {site_status(cluster)}",
    )


def until_same(first: Cluster, other: Cluster) -> None:
    def differs() -> str:
        ours, theirs = tree(first), tree(other)
        return str(
            {
                n: (ours.get(n), theirs.get(n))
                for n in ours.keys() | theirs.keys()
                if ours.get(n) != theirs.get(n)
            }
        )

    until(lambda: tree(first) == tree(other), seconds=90, what=differs)


def set_aside(cluster: Cluster) -> dict[str, Path]:
    """Return the saved file of each change that a failback did not merge, by its listed path."""
    result = json.loads(cfs_json("site", "conflicts", "--dir", cluster.state / "admin").stdout)
    return {entry["path"]: cluster.mount / entry["beside"].lstrip("/") for entry in result}


def signal_metas(cluster: Cluster, number: int) -> None:
    """Send a signal to a site's metadata nodes, to suspend or resume them."""
    for name in cluster.nodes("meta"):
        cluster.kill(name, number)


class Load(threading.Thread):
    """A thread that creates and syncs numbered files until its mount returns an error."""

    def __init__(self, directory: Path) -> None:
        super().__init__(daemon=True)
        self.directory = directory
        self.done: list[float] = []
        """The time at which the background writer finished each of its numbered files."""
        directory.mkdir()

    def run(self) -> None:
        with contextlib.suppress(OSError):
            for number in range(100_000):
                fd = os.open(self.directory / f"{number}", os.O_CREAT | os.O_WRONLY)
                os.write(fd, b"%d" % number)
                os.fsync(fd)
                os.close(fd)
                self.done.append(time.time())

    def check_prefix(self, root: Path, until: float) -> None:
        """Check that a writer's numbered files exist without gaps up to a given time.

        They must include all files finished before `until`.
        """
        numbers = sorted(int(entry.name) for entry in (root / self.directory.name).iterdir())
        assert numbers == list(range(len(numbers)))
        assert len(numbers) >= sum(at < until for at in self.done)


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    base = tmp_path_factory.mktemp("sites")
    a = Cluster(base / "a" / "state", base / "a" / "mnt")
    b = Cluster(base / "b" / "state", base / "b" / "mnt")
    try:
        a.up("--name", "site-a", *SMALL)
        cfs("admin", "upgrade", "finish", "--dir", a.state / "admin")
        (a.mount / "dir").mkdir()
        (a.mount / "dir" / "small").write_text("some words")
        (a.mount / "large").write_bytes(bytes(range(256)) * 12_000)
        (a.mount / "again").hardlink_to(a.mount / "large")
        (a.mount / "link").symlink_to("dir/small")
        cfs("sync", a.mount)
        invitation = base / "invitation"
        invited = cfs_json("site", "invite", "site-b", "--dir", a.state / "admin").stdout
        invitation.write_text(json.loads(invited)["invitation"])
        b.up("--name", "site-b", "--follow", invitation, *OTHER, *SMALL)
        for cluster in (a, b):
            cfs("admin", "set", "site_period_s", 1, "--dir", cluster.state / "admin")
        yield a, b
    finally:
        b.down()
        a.down()


def refused(*args: object) -> str:
    """Run a `cfs` command, assert that it fails without a traceback, and return its stderr."""
    done = cfs(*args, check=False)
    assert done.returncode, done.stdout
    assert "Traceback" not in done.stderr
    return done.stderr


def test_invalid_invitations_get_specific_errors(sites, tmp_path):
    a, _ = sites
    invitation = a.state.parents[1] / "invitation"
    make = ("cluster", "init", "--host", "127.0.0.1", "--port", 7001, "--name", "site-c")

    error = refused(*make, "--dir", tmp_path / "used", "--follow", invitation)
    assert "this invitation was used already: create a new one with cfs site invite" in error

    ended = tmp_path / "ended"
    created = call_admin(a.state / "admin", TokenCreate(role="site", valid_s=1))
    ended.write_text(created.token)
    until(lambda: time.time() * 1000 > created.expires_ms + 1000, seconds=10, what="the clock")
    error = refused(*make, "--dir", tmp_path / "late", "--follow", ended)
    assert "this invitation has expired" in error
    assert "cfs site invite" in error

    other = tmp_path / "token"
    other.write_text(cfs("node", "token", "--dir", a.state / "admin", "--role", "client").stdout)
    error = refused(*make, "--dir", tmp_path / "other", "--follow", other)
    assert "is for the role client, not site" in error


def test_an_existing_cluster_cannot_become_a_secondary(sites, tmp_path):
    a, b = sites
    invitation = a.state.parents[1] / "invitation"
    up = ("up", "--no-trial", "--follow")
    error = refused(*up, invitation, "--state", a.state, "--mount", a.mount)
    assert "holds a cluster that is not a secondary of the site" in error
    stranger = tmp_path / "stranger"
    authority = Authority.create(bytes(16), now_s=int(time.time()))
    token = issue_token(
        authority,
        role="site",
        addresses=(("127.0.0.1", 7001),),
        now_s=int(time.time()),
        entropy=SystemEntropy(),
    )
    stranger.write_text(token.encode())
    error = refused(*up, stranger, "--state", b.state, "--mount", b.mount)
    assert "holds a cluster that is not a secondary of the site" in error
    error = refused(
        "cluster",
        "init",
        "--host",
        "127.0.0.1",
        "--port",
        7001,
        "--dir",
        b.state / "meta1",
        "--follow",
        invitation,
    )
    assert "holds a node already: choose an empty directory" in error


def test_both_sites_are_listed(sites):
    a, b = sites
    until_seen(a, 0)  # the primary learns of a recovery point with the request for the next one
    for cluster, names in ((a, ["site-a", "site-b"]), (b, ["site-b", "site-a"])):
        result = json.loads(cfs_json("site", "list", "--dir", cluster.state / "admin").stdout)
        assert [entry["name"] for entry in result] == names
        assert {entry["name"]: entry["role"] for entry in result} == {
            "site-a": "writes",
            "site-b": "follows",
        }
        output = cfs("status", "--dir", cluster.state / "admin").stdout
        assert "has a recovery point from" in output
    error = refused("site", "forget", "site-a", "--dir", b.state / "admin")
    assert "site-a is the primary, not site-b" in error
    error = refused("site", "forget", "site-x", "--dir", a.state / "admin")
    assert "it knows site-b" in error


@pytest.mark.acceptance
def test_replication_outlives_a_ca_rotation_at_each_site(sites):
    a, b = sites
    for cluster in (a, b):
        cfs("cluster", "rotate-ca", "--dir", cluster.state / "admin", timeout=240)
    until_seen(b, time.time_ns() // 1_000_000)  # the failovers below need both links as well


def test_replication_and_planned_failover_in_both_directions(sites):
    a, b = sites
    until_same(a, b)
    with pytest.raises(OSError, match="Read-only") as raised:
        (b.mount / "new").touch()
    assert raised.value.errno == errno.EROFS

    for args in (("key", "rotate"), ("trash", "keep", "1d"), ("snapshot", "delete", "mine")):
        assert "secondary of site-a" in refused(*args, "--dir", b.state / "admin")
    assert "run the repair there" in refused(
        "admin", "fsck", "--repair", "--dir", b.state / "admin"
    )

    for number in range(FILES):
        (a.mount / "dir" / f"f{number}").write_text(f"{number}")
    (a.mount / "again").unlink()
    (a.mount / "dir" / "small").rename(a.mount / "small")
    os.setxattr(a.mount / "small", "user.colour", b"blue")
    cfs("quota", "set", a.mount / "dir", "--bytes", "1G")
    cfs("trash", "keep", "7d", "--dir", a.state / "admin")
    cfs("snapshot", "create", "then", "--dir", a.state / "admin")
    (a.mount / "small").write_text("other words")
    (a.mount / "dir" / "f0").unlink()
    cfs("sync", a.mount)
    until_same(a, b)
    assert "then" in cfs("snapshot", "list", "--dir", b.state / "admin").stdout
    assert (b.mount / ".snapshots" / "then" / "small").read_text() == "some words"
    assert "/dir/f0" in cfs("trash", "list", b.mount).stdout
    assert "1.0 GiB" in cfs("quota", "list", "--dir", b.state / "admin").stdout

    (a.mount / "last").write_text("written just before")
    with (b.mount / "large").open("rb") as opened:
        began = time.monotonic()
        result = json.loads(cfs_json("failover", "site-b", "--dir", a.state / "admin").stdout)
        assert result["lost_ms"] == 0
        (b.mount / "new").write_text("by b")
        assert time.monotonic() - began < 15 * LENIENT
        assert opened.read() == (a.mount / "large").read_bytes()
    assert (b.mount / "last").read_text() == "written just before"
    with pytest.raises(OSError, match="Read-only"):
        (a.mount / "late").touch()
    cfs("sync", b.mount)
    until_same(a, b)
    cfs("failover", "site-a", "--dir", a.state / "admin")
    (a.mount / "returned").write_text("again")
    assert site_status(b)["role"] == "follows"


def logged(cluster: Cluster, event: str) -> list[dict[str, int]]:
    """Return the numeric fields of each `event` line in the metadata node's log."""
    lines = [
        line
        for log in cluster.state.glob("meta1/log/*.log")
        for line in log.read_text().splitlines()
        if event in line
    ]
    return [{k: int(v) for k, v in re.findall(r"(\w+)\W+(\d+)\b", line)} for line in lines]


@pytest.mark.acceptance
def test_replication_traffic_depends_on_changes_not_on_file_count(sites):
    a, b = sites
    until_same(a, b)
    before = len(logged(b, "moment_shown"))
    for number in range(10):
        (a.mount / "dir" / f"f{number}").write_bytes(random.Random(number).randbytes(100_000))
    cfs("sync", a.mount)
    until_same(a, b)
    applied = logged(b, "moment_shown")[before:]
    assert 1_000_000 <= sum(entry["data"] for entry in applied) < 1_200_000
    assert sum(entry["records"] for entry in applied) < 400

    signal_metas(b, signal.SIGSTOP)  # the secondary is offline for a while
    before = len(logged(b, "moment_shown"))
    (a.mount / "late").mkdir()
    for number in range(LATE):
        (a.mount / "late" / f"{number}").write_text("while the other site was cut off")
    cfs("sync", a.mount)
    signal_metas(b, signal.SIGCONT)
    answer = ("site", "status", "--dir", b.state / "admin")
    until(lambda: not cfs(*answer, check=False).returncode, seconds=60, what="site-b answers")
    until_seen(b, time.time_ns() // 1_000_000)
    applied = logged(b, "moment_shown")[before:]  # later packing changes the records again
    assert sum(entry["records"] for entry in applied) < 8 * LATE + 400
    assert listing(b.mount / "late") == listing(a.mount / "late")
    until_same(a, b)


@pytest.mark.acceptance
def test_a_forced_failover_loses_no_more_than_it_reports(sites):
    a, b = sites
    (a.mount / "many").mkdir()
    for number in range(MANY):
        (a.mount / "many" / f"{number}").write_text("one of many")
    cfs("sync", a.mount, timeout=600)
    until_seen(b, time.time_ns() // 1_000_000)
    second = a.second_mount(a.mount.parent / "second")
    loads = [Load(a.mount / "one"), Load(second / "two")]
    until_same(a, b)
    for load in loads:
        load.start()
    for _ in range(8):
        recovery_point = site_status(b)["moment_ms"] / 1000
        for load in loads:
            load.check_prefix(b.mount, recovery_point)
        time.sleep(0.5)
    a.kill_all()
    error = refused("failover", "site-b", "--dir", b.state / "admin")
    assert "site-a did not hand over" in error
    assert "--accept-loss" in error
    began = time.time()
    result = cfs_json("failover", "site-b", "--dir", b.state / "admin", "--accept-loss").stdout
    (b.mount / "first").write_text("by b")
    took_s = time.time() - began
    print(f"from the command to the first write: {took_s:.1f} s, with {MANY} files")
    assert took_s < 30 * LENIENT
    for load in loads:
        load.check_prefix(b.mount, began - json.loads(result)["lost_ms"] / 1000)
    assert len(list((b.mount / "many").iterdir())) == MANY

    a.up(*SMALL)
    until(lambda: site_status(a)["role"] == "aside", seconds=30, what="site-a becomes read-only")
    cfs_json("failback", "--dir", a.state / "admin", timeout=FAILBACK_S)
    assert site_status(a)["role"] == "writes"
    for load in loads:  # nothing that was acknowledged is missing
        load.check_prefix(a.mount, time.time())
    assert (a.mount / "first").read_text() == "by b"
    for load in loads:  # every later failback would copy them into its snapshot
        shutil.rmtree(a.mount / load.directory.name)


@pytest.mark.acceptance
def test_failback_after_both_sites_wrote_during_a_partition(sites):
    a, b = sites
    for name in ("both", "gone", "linked", "moved"):
        (a.mount / name).write_text("before")
    (a.mount / "name").hardlink_to(a.mount / "linked")
    (a.mount / "alike").write_text("before")
    alike = (a.mount / "alike").stat()
    for name in ("left", "right"):
        (a.mount / name).mkdir()
        (a.mount / name / "old").write_text("old")
    cfs("sync", a.mount)
    until_same(a, b)
    signal_metas(a, signal.SIGSTOP)
    cfs("failover", "site-b", "--dir", b.state / "admin", "--accept-loss")
    error = refused("key", "rotate", "--dir", b.state / "admin")
    assert "may have created a volume or a key" in error
    (b.mount / "both").write_text("changed by b")
    (b.mount / "gone").write_text("changed by b")
    (b.mount / "moved").rename(b.mount / "moved-by-b")
    (b.mount / "left" / "old").unlink()
    (b.mount / "left").rmdir()
    (b.mount / "right" / "new").write_text("in what a removes")
    cfs("sync", b.mount)
    signal_metas(b, signal.SIGSTOP)
    signal_metas(a, signal.SIGCONT)
    cfs("key", "rotate", "--dir", a.state / "admin")
    (a.mount / "sealed").write_bytes(bytes(range(255)) * 400)
    (a.mount / "both").write_text("changed by a, later")
    (a.mount / "gone").unlink()
    (a.mount / "alike.new").write_text("behind")
    os.utime(a.mount / "alike.new", ns=(alike.st_atime_ns, alike.st_mtime_ns))
    (a.mount / "alike.new").rename(a.mount / "alike")
    (a.mount / "linked").write_text("changed by a")
    (a.mount / "moved").rename(a.mount / "moved-by-a")
    (a.mount / "left" / "new").write_text("in what b removed")
    (a.mount / "right" / "old").unlink()
    (a.mount / "right").rmdir()
    cfs("sync", a.mount)
    assert site_status(a)["role"] == "writes"
    signal_metas(b, signal.SIGCONT)
    until(
        lambda: site_status(a)["role"] == "aside",
        seconds=5 * LENIENT,
        what="site-a becomes read-only",
    )
    with pytest.raises(OSError, match="Read-only"):
        (a.mount / "more").touch()

    cfs_json("failback", "--dir", b.state / "admin", timeout=FAILBACK_S)
    assert (a.mount / "both").read_text() == "changed by b"
    assert (a.mount / "gone").read_text() == "changed by b"
    assert (a.mount / "sealed").read_bytes() == bytes(range(255)) * 400
    assert not (a.mount / "left").exists()
    assert sorted(p.name for p in (a.mount / "right").iterdir()) == ["new", "old"]
    others = ["/alike", "/left/new", "/linked", "/moved-by-a", "/name"]
    for cluster in (a, b):
        cfs("admin", "fsck", "--dir", cluster.state / "admin")
        result = set_aside(cluster)
        assert set(result) == {"/both", "/gone", "/right", *others}
    assert result["/both"].read_text() == "changed by a, later"

    assert "at the primary, site-a" in refused("site", "apply", "/both", "--dir", b.state / "admin")
    assert "is set aside at" in refused("site", "discard", "/dir", "--dir", a.state / "admin")
    cfs("site", "apply", *others, "--dir", a.state / "admin")
    cfs("site", "discard", "/gone", "/right", "--dir", a.state / "admin")
    assert (a.mount / "gone").read_text() == "changed by b"
    assert (a.mount / "alike").read_text() == "behind"
    assert (a.mount / "linked").read_text() == "changed by a"
    assert (a.mount / "linked").samefile(a.mount / "name")
    assert (a.mount / "moved-by-a").read_text() == (a.mount / "moved-by-b").read_text() == "before"
    assert sorted(p.name for p in (a.mount / "left").iterdir()) == ["new", "old"]
    assert list(set_aside(a)) == ["/both"]
    set_aside(a)["/both"].unlink()
    cfs("key", "rotate", "--dir", a.state / "admin")
    (a.mount / "after-rotation").write_bytes(bytes(range(254)) * 400)
    cfs("sync", a.mount)
    until_same(a, b)
    assert "no file" in cfs("site", "conflicts", "--dir", a.state / "admin").stdout


def diverge(a: Cluster, b: Cluster, work: Callable[[Cluster, str], None]) -> None:
    """Promote the secondary, write at each site while the other is stopped, and reconnect them."""
    cfs("sync", a.mount)
    until_seen(b, time.time_ns() // 1_000_000)
    signal_metas(a, signal.SIGSTOP)
    cfs("failover", "site-b", "--dir", b.state / "admin", "--accept-loss")
    work(b, "b")
    cfs("sync", b.mount)
    signal_metas(b, signal.SIGSTOP)
    signal_metas(a, signal.SIGCONT)
    work(a, "a")
    cfs("sync", a.mount)
    signal_metas(b, signal.SIGCONT)
    until(lambda: site_status(a)["role"] == "aside", seconds=30, what="site-a becomes read-only")


def run(*args: object, **more: Any) -> str:
    command = list(map(str, args))
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False, **more)
    assert not done.returncode, done.stderr
    return done.stdout.strip()


def git(tree: Path, *args: str) -> str:
    return run("git", "-C", tree, "-c", "user.name=test", "-c", "user.email=test@localhost", *args)


def commit(tree: Path, author: str) -> None:
    (tree / author).write_text(author)
    git(tree, "add", author)
    git(tree, "commit", "-qm", author)


INSERT = """
import os, sqlite3, sys
database = sqlite3.connect(sys.argv[1])
database.execute("pragma journal_mode=wal")
database.execute("create table if not exists t(who, filler)")
database.executemany("insert into t values(?, randomblob(500))", [(sys.argv[2],)] * 50)
database.commit()
database.close() if sys.argv[2] == "b" else os._exit(0)
"""
"""A script that inserts SQLite rows at one of two diverged sites.

Only the promoted site checkpoints: the other site's commits stay in the write-ahead log.
"""


def rows(path: Path) -> dict[str, int]:
    with contextlib.closing(sqlite3.connect(path)) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        return dict(database.execute("select who, count(*) from t group by who"))


@pytest.mark.acceptance
def test_sqlite_git_and_revoked_keys_come_through_failback(sites):
    a, b = sites
    at_a = ("--dir", a.state / "admin")
    revoked = json.loads(cfs_json("s3", "key", "create", "--user", "root", *at_a).stdout)["access"]
    added = []
    for name in ("repo", "home/ann", "home/bob"):
        (a.mount / name).mkdir(parents=True)
    cfs("quota", "set", a.mount / "home/ann", "--bytes", "1G")
    git(a.mount / "repo", "init", "-q", "--template=")
    commit(a.mount / "repo", "common")
    run(sys.executable, "-c", INSERT, a.mount / "app.db", "common")

    def work(site: Cluster, author: str) -> None:
        run(sys.executable, "-c", INSERT, site.mount / "app.db", author)
        commit(site.mount / "repo", author)
        (site.mount / "home" / {"a": "ann", "b": "bob"}[author] / "notes").write_text(author)
        if site is a:
            git(a.mount / "repo", "gc", "-q")
            cfs("s3", "key", "remove", revoked, *at_a)
            added.append(
                json.loads(cfs_json("s3", "key", "create", "--user", "root", *at_a).stdout)
            )
            cfs("snapshot", "create", "late", *at_a)

    diverge(a, b, work)
    snapshots = set((b.mount / ".snapshots").iterdir())
    plan = cfs("failback", "--dry-run", *at_a).stdout
    assert re.search(r"merge +added +/home/ann/notes", plan)
    assert re.search(r"set aside +modified +/app\.db-wal", plan)
    assert f"{revoked} stays revoked" in plan
    assert set((b.mount / ".snapshots").iterdir()) == snapshots
    assert not (b.mount / "home/ann/notes").exists()

    result = cfs_json("failback", *at_a, timeout=FAILBACK_S + 100).stdout.splitlines()[-1]
    assert rows(a.mount / "app.db") == {"common": 50, "b": 50}
    git(a.mount / "repo", "fsck", "--strict")
    assert git(a.mount / "repo", "log", "--format=%s").split() == ["b", "common"]
    assert not git(a.mount / "repo", "status", "--porcelain")
    assert [(a.mount / "home" / n / "notes").read_text() for n in ("ann", "bob")] == ["a", "b"]
    keys = cfs("s3", "key", "list", *at_a).stdout
    assert revoked not in keys
    assert added[0]["access"] in keys
    listed = set_aside(a)
    assert {"/app.db-wal", "/repo/a", "snapshot:late"} <= set(listed)
    assert all(path.is_file() for path in listed.values())
    for name, author in zip(json.loads(result)["result"]["snapshots"][1:], "ab", strict=True):
        assert git(a.mount / ".snapshots" / name / "repo", "log", "-1", "--format=%s") == author

    assert "can only be replaced whole" in refused("site", "apply", "/repo/a", *at_a)
    cfs("site", "apply", "/repo", "/app.db-wal", *at_a)
    assert rows(a.mount / "app.db") == {"common": 50, "a": 50}
    git(a.mount / "repo", "fsck", "--strict")
    assert git(a.mount / "repo", "log", "--format=%s").split() == ["a", "common"]
    assert not git(a.mount / "repo", "status", "--porcelain")
    cfs("site", "discard", "/", *at_a)
    assert not set_aside(a)


@pytest.mark.acceptance
def test_postgresql_comes_through_a_failback_that_is_killed_halfway(sites, tmp_path):
    a, b = sites
    versions = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    if not versions:
        pytest.skip("PostgreSQL is not installed")
    make_accessible(a.mount, b.mount, tmp_path)
    (a.mount / "pg").mkdir()
    for path in (a.mount / "pg", tmp_path):
        shutil.chown(path, "postgres", "postgres")

    def postgres(program: str, *args: object) -> str:
        return run(versions[-1] / program, *args, user="postgres", cwd="/")

    def query(site: Cluster, text: str, stop: str = "fast") -> str:
        control = ("pg_ctl", "-D", site.mount / "pg", "-w", "-t", 500)
        postgres(*control, "-l", tmp_path / "log", "-o", f"-k {tmp_path} -h ''", "start")
        try:
            return postgres("psql", "-h", tmp_path, "-At", "-c", text, "postgres")
        finally:
            postgres(*control, "-m", stop, "stop")

    def work(site: Cluster, name: str) -> None:
        text = (
            f"create table {name}(x int); insert into t select '{name}' from generate_series(1, 99)"
        )
        query(site, text, "immediate" if site is a else "fast")

    postgres("initdb", "-D", a.mount / "pg", "--data-checksums", "--wal-segsize=1", "--no-sync")
    query(a, "create table t(who text)")
    diverge(a, b, work)
    cfs("failback", "--detach", "--dir", b.state / "admin")
    until(lambda: any(b.mount.glob(".cfs-failback/*/tree/pg/base/*")), seconds=300, what="no copy")
    b.kill_all()
    up = ("up", "--state", b.state, "--mount", b.mount, "--no-trial", *OTHER, *SMALL)
    until(lambda: not cfs(*up, check=False, timeout=300).returncode, seconds=300, what="b is down")
    cfs_json("failback", "--dir", b.state / "admin", timeout=900)
    counts = "select who, count(*) from t group by who"
    postgres("pg_checksums", "-D", a.mount / "pg", "--check")
    assert query(a, counts) == "b|99"
    cfs("site", "apply", "/pg", "--dir", a.state / "admin", timeout=900)
    assert query(a, counts) == "a|99"
    postgres("pg_checksums", "-D", a.mount / "pg", "--check")


def test_both_sites_accept_writes_after_site_forget(sites):
    a, b = sites
    result = cfs_json("site", "forget", "site-b", "--dir", a.state / "admin").stdout
    assert json.loads(result)["site"] == "site-b"
    assert len(json.loads(cfs("site", "list", "--dir", a.state / "admin", "--json").stdout)) == 1
    error = refused("failover", "site-a", "--dir", a.state / "admin")
    assert "site-a has no other site: add one with cfs site invite" in error
    error = refused("failback", "--dir", a.state / "admin")
    assert "site-a has no other site, so there is nothing to fail back" in error
    jobs = json.loads(cfs("admin", "jobs", "--dir", a.state / "admin", "--json").stdout)
    assert not [job for job in jobs if job["state"] == "failed"]
    assert "is the only site" in cfs("site", "status", "--dir", a.state / "admin").stdout
    (a.mount / "alone").write_text("a goes on")
    until(
        lambda: (
            not cfs(
                "failover", "site-b", "--dir", b.state / "admin", "--accept-loss", check=False
            ).returncode
        ),
        seconds=60,
        what="site-b is promoted",
    )
    (b.mount / "alone").write_text("b, too")
    assert (a.mount / "alone").read_text() == "a goes on"
