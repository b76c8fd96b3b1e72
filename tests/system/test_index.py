"""The file index, cost reports and the webhook on a real cluster, compared with du and find."""

import csv
import glob
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from bench.index import index_processes
from tests.buckets.faulty import faulty_bucket
from tests.receiver import receiving
from tests.system.cluster import cfs, cfs_json, make_accessible, run, until
from tests.system.conftest import running

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2)
HOSTILE = (
    "<script>alert(1)",
    "'); DROP VIEW files; --",
    '"a",b',
    "two\nlines\r",
    "=cmd|' C calc'!A0",
    " @SUM(1)",
    "\x1b[31m[bold]",
    "\udcff",
    "%_*{x}$1",
    "日本語",
)
PRICES = """
currency = "EUR"
disk_tb_month = 1e6
budget = [{name = "big", month = 0.5, uid = 1001}, {name = "roomy", month = 99, directory = "/a"}]
"""


def text(cluster, *words, **options):
    return cfs("admin", *words, "--dir", cluster.state / "admin", **options)


def ask(cluster, *words):
    return json.loads(cfs_json("admin", *words, "--dir", cluster.state / "admin").stdout)


def find(cluster, *tests, fields="/%P"):
    command = ["find", cluster.mount, "-mindepth", "1", *tests, "-printf", fields + r"\0"]
    return sorted(os.fsdecode(subprocess.check_output(command)).split("\0")[:-1])


def du(path, unit="-B1"):
    return int(subprocess.check_output(["du", "-s", unit, path]).split()[0])


def found(cluster, *words):
    return sorted(row["path"] for row in ask(cluster, *words)["rows"])


def select(cluster, sql):
    return json.loads(text(cluster, "query", sql, "--json").stdout)["rows"]


def assert_equals_the_tree(cluster):
    """Compare every path and its attributes. A slow update may take more than one query."""
    cfs("sync", cluster.mount)
    expected = find(cluster, fields="/%P %i %s %b %U %G %n %m %Ts")
    sql = """SELECT raw_path, ino, size, used // 512, uid, gid, nlink, printf('%o', mode),
        epoch_us(mtime) // 1000000 FROM files WHERE depth > 0"""

    def indexed():
        return sorted(" ".join(map(str, row)) for row in select(cluster, sql))

    until(lambda: indexed() == expected, seconds=120, what=lambda: {*indexed()} ^ {*expected})


def children(cluster, node="meta1"):
    """Return the pids of a node's index processes, by name."""
    return index_processes(cluster.state / node)


@pytest.fixture(scope="module")
def tree(cluster):
    top, chance = cluster.mount, random.Random(1)
    for name in ("a/deep/er", "ab", "empty", *(f"names/{name}" for name in HOSTILE)):
        (top / name).mkdir(parents=True)
    for name in HOSTILE:
        (top / "names" / name / name).write_text("x")
    (top / "a/big.bin").write_bytes(
        b"".join(chance.randbytes(2048) + b"x" * 2048 for _ in range(512))
    )
    cfs("sync", top)
    cfs("clone", top / "a/big.bin", top / "a/deep/er/copy.log")
    for name, uid in (("a/big.bin", 1001), ("a/deep/er/copy.log", 1002)):
        os.chown(top / name, uid, uid)
    for name in ("a/deep/link", "ab/link"):
        os.link(top / "a/big.bin", top / name)
    for name, read_at in (("old.log", 1e9), ("ab/read.log", time.time())):
        (top / name).write_text("old")
        os.utime(top / name, (read_at, 1e9))
    run("truncate", "-s", "1T", top / "sparse")
    (top / "symlink").symlink_to("a")
    os.mkfifo(top / "fifo")
    assert text(cluster, "index").stdout.startswith("stopped")
    assert_equals_the_tree(cluster)
    return cluster


def test_rankings_equal_du(tree):
    assert text(tree, "top-dirs", "/empty").stdout.split()[4:] == ["0", "B", "0%", "0", "total"]
    for path, depth, count in (("/", 1, 4), (tree.mount / "a", 2, 1)):
        top = ask(tree, "top-dirs", path, "--depth", depth)
        assert len(top["rows"]) == count
        for row in (top["total"], *top["rows"]):
            local = f"{tree.mount}{row['name']}"
            assert row["used"] == du(local)
            assert row["files"] + row["directories"] == du(local, "--inodes")
    users = ask(tree, "top-users")["rows"]
    assert {row["name"] for row in users} == {"0", "1001", "1002"}
    for row in users:
        inodes = set(find(tree, "-uid", row["name"], "!", "-type", "d", fields="%i %b %s"))
        _, blocks, size = (sum(int(line.split()[n]) for line in inodes) for n in range(3))
        assert (row["used"], row["size"], row["files"]) == (512 * blocks, size, len(inodes))


def test_searches_equal_find(tree):
    for ours, theirs in (
        ("", ""),
        ("--name *.l[a-o]? --newer 1d", "-name *.l[a-o]? -mtime -1"),
        ("--type l", "-type l"),
        ("--user 1001 --group 1001", "-uid 1001"),
        ("--larger 1M --smaller 1G", "-size +1M -size -1024M"),
        ("--older 1y", "-mtime +365"),
    ):
        assert found(tree, "find", *ours.split()) == find(tree, *theirs.split()) != []
    assert found(tree, "stale", "--older", "1y") == ["/old.log"]
    assert "512 B in 1 file" in text(tree, "stale").stdout
    assert "not a directory" in text(tree, "find", "/sparse", check=False).stderr
    assert select(tree, "FROM range(50000)") == [[n] for n in range(50000)]
    assert ask(tree, "query", "SELECT ino FROM files LIMIT 0")["columns"] == ["ino"]


def test_hostile_names_stay_text(tree):
    for name in HOSTILE:
        paths = found(tree, "find", f"/names/{name}", "--name", glob.escape(name))
        assert paths == [f"/names/{name}/{name}"]
    sql = "SELECT name, size FROM files WHERE path LIKE '/names/%/%'"
    for words, extra in ((("query", sql), 1), (("top-dirs", "/names"), 2)):
        lines = text(tree, *words).stdout.splitlines()
        assert len(lines) == len(HOSTILE) + extra
        assert all(line.isprintable() for line in lines)
    cells = dict(csv.reader(text(tree, "query", sql, "--csv").stdout.splitlines()[1:]))
    assert list(cells.values()) == ["1"] * len(HOSTILE)
    assert {"'=cmd|' C calc'!A0", "' @SUM(1)", '"a",b', r"two\nlines\r", r"\xff"} <= set(cells)
    command = [sys.executable, "-m", "cfs.cli.main", "admin", "find", "--print0"]
    exact = os.fsdecode(subprocess.check_output([*command, "--dir", tree.state / "admin"]))
    assert sorted(exact.split("\0")[:-1]) == find(tree, fields="./%P")


def test_a_budget_takes_a_user_name_a_mount_path_and_any_label(tree, tmp_path):
    label = 'R&D "Zürich" [/b] 100%'
    budget = f"name = '{label}', month = 1, user = 'root', directory = '{tree.mount}/a'"
    (prices := tmp_path / "prices.toml").write_text(f"disk_tb_month = 1\nbudget = [{{{budget}}}]")
    ask(tree, "prices", "set", prices)
    stored = tomllib.loads(text(tree, "prices", "show").stdout)["budget"]
    printed = text(tree, "cost").stdout
    ask(tree, "prices", "remove")
    assert stored == [{"name": label, "month": 1, "uid": 0, "directory": "/a"}]
    assert printed.splitlines()[-1].split(maxsplit=2)[2] == f"{label}  ok"


def test_an_age_in_minutes_is_pointed_out(tree):
    assert "write 6mo for months" in text(tree, "stale", "--older", "6m").stderr
    assert "unused since 2001-02-03" in text(tree, "stale", "--older", "2001-02-03").stdout


def test_an_exceeded_budget_reaches_the_webhook(tree, tmp_path):
    (prices := tmp_path / "prices.toml").write_text(PRICES)
    assert "prices set" in text(tree, "cost", check=False).stderr
    with receiving() as receiver:
        assert "s3cret" not in str(ask(tree, "webhook", "set", receiver.url))
        ask(tree, "webhook", "test")
        ask(tree, "prices", "set", prices)
        until(lambda: ("CfsBudgetExceeded", "firing") in receiver.alerts, seconds=150, what="alert")
        until(lambda: "Budget" in text(tree, "webhook", "show").stdout, seconds=60, what="show")
        assert "CfsBudgetExceeded" in ask(tree, "webhook", "show")["firing"]
        ask(tree, "webhook", "remove")
    report = ask(tree, "cost")
    disks = report["components"][0]
    assert sum(row["per_month"] for row in report["users"]) == pytest.approx(disks["bytes"] / 1e6)
    assert [row["bytes"] for row in report["savings"]] == pytest.approx([2 << 20, 1 << 20], rel=0.2)
    assert text(tree, "cost").stdout.count("EXCEEDED") == 1
    assert (
        tomllib.loads(PRICES).items() <= tomllib.loads(text(tree, "prices", "show").stdout).items()
    )
    assert ask(tree, "prices", "show")["currency"] == "EUR"
    ask(tree, "prices", "remove")
    assert ask(tree, "forecast")["state"] == "insufficient_history"


def test_changes_are_followed_and_a_damaged_index_is_rebuilt(tree):
    (tree.mount / "a").rename(tree.mount / "empty/moved")
    shutil.rmtree(tree.mount / "ab")
    assert_equals_the_tree(tree)
    assert ask(tree, "index")["changed_records"]
    for file in tree.state.glob("meta1/file-index/*.parquet"):
        file.write_bytes(b"damaged")
    assert_equals_the_tree(tree)
    assert "duckdb" not in Path(f"/proc/{tree.pid('meta1')}/maps").read_text()


@pytest.mark.acceptance
def test_the_cost_follows_data_into_the_bucket_and_through_garbage_collection(tmp_path):
    (prices := tmp_path / "prices").write_text("bucket_tb_month = 2e6" + PRICES)
    with faulty_bucket() as s3, running(tmp_path / "c", *OPTIONS, "--groups", GROUPS) as cluster:

        def costs():
            report = json.loads(text(cluster, "cost", "--prices", prices, "--json").stdout)
            return [row["per_month"] for row in report["components"]][::2]

        def expect(disks, bucket):
            until(
                lambda: costs() == pytest.approx([disks, bucket], abs=0.5), seconds=180, what=costs
            )

        for name in ("kept", "deleted"):
            (cluster.mount / name).write_bytes(os.urandom(4_000_000))
            cfs("sync", cluster.mount)
        expect(8, 0)
        (cluster.mount / "deleted").unlink()
        expect(4, 0)
        admin = ("--dir", cluster.state / "admin")
        cfs("tier", "add", "s3://bucket/a", "--high", "100%", *s3.options(tmp_path), *admin)
        cfs("tier", "evict", "/", *admin)
        expect(0, 8)


@pytest.mark.acceptance
def test_runaway_queries_and_killed_processes_harm_nothing(tree):
    endless = "SELECT sum(hash(range)) FROM range(1000000000000)"
    assert "within 2 s" in text(tree, "query", endless, "--timeout", "2s", check=False).stderr
    assert "sql" not in children(tree)
    huge = "SELECT length(repeat('x', 3000000000))"
    assert "memory" in text(tree, "query", huge, check=False).stderr
    for pid in children(tree).values():
        os.kill(pid, signal.SIGKILL)
    assert_equals_the_tree(tree)
    shutil.rmtree(tree.state / "meta1/file-index")
    assert_equals_the_tree(tree)
    before = ask(tree, "index")["changed_records"]
    (tree.mount / "unasked").touch()
    until(lambda: ask(tree, "index")["changed_records"] > before, seconds=60, what="no update")
    assert text(tree, "index", "--mode", "off").stdout.startswith("stopped")
    assert "switched off" in text(tree, "top-users", check=False).stderr
    assert not children(tree)
    assert not (tree.state / "meta1/file-index").exists()


@pytest.mark.acceptance
def test_the_index_and_alerts_survive_the_leader_while_two_users_write(tmp_path):
    options = ("--meta", 3, *OPTIONS[2:], "--groups", GROUPS)
    with running(tmp_path, *options) as cluster, receiving() as receiver:
        make_accessible(cluster.mount)
        cluster.mount.chmod(0o777)
        cluster.settle(seconds=120)
        ask(cluster, "webhook", "set", receiver.url)
        assert_equals_the_tree(cluster)
        leader = ask(cluster, "index")["node"]
        orphans = [Path(f"/proc/{pid}/cwd") for pid in children(cluster, leader).values()]
        script = (
            "mkdir $0; for n in $(seq 8); do cp -r /usr/share/base-files $0/t; mv $0/t $0/$n; done"
        )
        with ThreadPoolExecutor() as pool:
            users = [
                pool.submit(run, "sh", "-ec", script, cluster.mount / str(uid), user=uid)
                for uid in (1001, 1002)
            ]
            until((cluster.mount / "1001/1").exists, seconds=60, what="no copy")
            cluster.kill(leader)
            for user in users:
                user.result()
        assert_equals_the_tree(cluster)
        assert ask(cluster, "top-users")["total"]["used"] == du(cluster.mount)
        assert orphans
        assert not any(path.exists() for path in orphans)

        def expect(*alert):
            until(lambda: alert in receiver.alerts, seconds=200, what=lambda: receiver.alerts)

        expect("CfsNodeDown", "firing")
        cluster.kill(ask(cluster, "index")["node"])
        expect("CfsNoLeader", "firing")
        cluster.up()
        expect("CfsNoLeader", "resolved")
        expect("CfsNodeDown", "resolved")
