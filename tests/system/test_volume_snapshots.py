"""Snapshots, clones, the trash, reports and the console, with two tenants on real mounts."""

import ctypes
import json
import os
import shutil
import signal
from pathlib import Path

import pytest

import cfs as api
from cfs.cli.up_metrics import TARGETS
from cfs.fs.node import processes
from tests.system.cluster import cfs, cfs_json, run, until
from tests.system.console import Api, chromium, confirm, show, sign_in_link, visit
from tests.system.test_metrics import metric_value
from tests.system.test_volumes import admin, names, write_synced

pytestmark = pytest.mark.acceptance
GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2, "--metrics")
MIB = 1 << 20
TRASH = Path(".snapshots/.trash")
LIBC = ctypes.CDLL(None, use_errno=True)


@pytest.fixture(scope="module")
def mounts(cluster):
    """Mounts of two tenants, one on each binding, of the default volume, and of all volumes."""
    base = cluster.mount.parent
    admin(cluster, "volume", "create", "red")
    admin(cluster, "volume", "create", "blue", "--quota", "32M")
    admin(cluster, "trash", "keep", "1d")
    return {
        "red": cluster.second_mount(base / "red", options=["--volume", "red"]),
        "blue": cluster.second_mount(
            base / "blue", "--binding", "pyfuse3", options=["--volume", "blue"]
        ),
        "default": cluster.second_mount(base / "plain"),
        "all": cluster.mount,
    }


def refusal(*words):
    done = cfs(*words, check=False)
    assert done.returncode
    assert "Traceback" not in done.stderr
    return " ".join(done.stderr.split())


def listed(cluster, *words):
    reply = json.loads(admin(cluster, "snapshot", "list", "--json", *words).stdout)
    return [(snapshot["name"], snapshot["path"]) for snapshot in reply["snapshots"]]


def trashed(directory):
    return [entry["path"] for entry in json.loads(cfs_json("trash", "list", directory).stdout)]


def test_each_volume_has_its_own_snapshots(cluster, mounts):
    for name in ("red", "blue", "default"):
        (mounts[name] / "file").write_text(name)
    admin(cluster, "snapshot", "create", "monday", "--volume", "red")
    admin(cluster, "snapshot", "create", "monday", mounts["blue"])
    admin(cluster, "snapshot", "create", "monday")
    admin(cluster, "snapshot", "create", "only-red", "/.volumes/red")
    assert names(mounts["red"] / ".snapshots") == ["monday", "only-red"]
    assert names(mounts["all"] / ".volumes/red/.snapshots") == ["monday", "only-red"]
    for name in ("blue", "default", "all"):
        assert names(mounts[name] / ".snapshots") == ["monday"]
    assert listed(cluster) == [("monday", "/")]
    assert listed(cluster, mounts["blue"]) == [("monday", "/.volumes/blue")]
    for name in ("red", "blue", "default"):
        (mounts[name] / "file").write_text("changed")
        (mounts[name] / "new").touch()
        assert (mounts[name] / ".snapshots/monday/file").read_text() == name
        assert cfs("snapshot", "diff", mounts[name], "monday").stdout.split("\n") == [
            "M /file",
            "+ /new",
            "",
        ]
    cfs("snapshot", "restore", "monday", mounts["blue"])
    cfs("snapshot", "restore", "monday", mounts["all"] / ".volumes/red")
    for name in ("red", "blue"):
        assert (names(mounts[name]), (mounts[name] / "file").read_text()) == (["file"], name)
    assert (mounts["default"] / "file").read_text() == "changed"
    admin(cluster, "snapshot", "delete", "monday", "only-red", "--volume", "red")
    assert (names(mounts["red"] / ".snapshots"), names(mounts["blue"] / ".snapshots")) == (
        [],
        ["monday"],
    )


def test_a_snapshot_of_the_root_leaves_the_volumes_alone(cluster, mounts):
    (mounts["red"] / "state").write_text("before")
    admin(cluster, "snapshot", "create", "whole")
    admin(cluster, "volume", "create", "later")
    (mounts["red"] / "state").write_text("after")
    for name in ("default", "all"):
        assert ".volumes" not in names(mounts[name] / ".snapshots/whole")
        assert cfs("snapshot", "diff", mounts[name], "whole").stdout == ""
        cfs("snapshot", "restore", "whole", mounts[name])
    assert not (mounts["default"] / ".snapshots/whole/.volumes").exists()
    cfs("clone", mounts["all"] / ".snapshots/whole", mounts["all"] / "copy")
    assert names(mounts["all"] / "copy") == ["file", "new"]
    assert names(mounts["all"] / ".volumes") == ["blue", "later", "red"]
    assert (mounts["red"] / "state").read_text() == "after"
    assert "does not contain" in refusal("snapshot", "restore", "whole", mounts["red"] / "state")
    cfs("snapshot", "restore", "whole", mounts["all"] / ".volumes/red/state")
    assert (mounts["red"] / "state").read_text() == "before"


def test_a_deleted_directory_of_a_tenant_returns_from_its_snapshot(cluster, mounts):
    top = mounts["red"] / "project"
    (top / "many").mkdir(parents=True)
    for number in range(300):  # enough for the diff to ask the shards
        (top / "many" / str(number)).write_text("x")
    admin(cluster, "snapshot", "create", "project", top)
    (top / "many/7").write_text("longer")
    (mounts["blue"] / "elsewhere").touch()
    assert cfs("snapshot", "diff", top, "project").stdout == "M /many/7\n"
    assert "project" not in names(mounts["red"] / ".snapshots")
    explained = admin(cluster, "explain", top / ".snapshots/project/many/7", "--json")
    assert json.loads(explained.stdout)["size"] == 1
    for mount in (mounts["red"], mounts["all"] / ".volumes/red"):
        shutil.rmtree(top)
        cfs("snapshot", "restore", "project", mount / "project")
        assert len(names(top / "many")) == 300


def test_scheduled_snapshots_of_volumes_are_taken_together(cluster, mounts):
    for name, keep in (("red", "minutely=2"), ("blue", "minutely=1")):
        admin(cluster, "snapshot", "schedule", "--keep", keep, "--volume", name)

    def scheduled(name):
        return [one for one in names(mounts[name] / ".snapshots") if one.startswith("minutely")]

    until(
        lambda: len(scheduled("red")) == 2 and scheduled("red")[1:] == scheduled("blue"),
        seconds=90,
        what=lambda: f"{scheduled('red')} and {scheduled('blue')}",
    )
    assert scheduled("default") == []
    for name in ("red", "blue"):
        admin(cluster, "snapshot", "schedule", "--keep", "none", mounts[name])
    common = scheduled("blue")[-1]
    admin(cluster, "snapshot", "delete", common, "--volume", "blue")
    assert "state" in names(mounts["red"] / ".snapshots" / common)
    words = "snapshot", "schedule", "--dir", cluster.state / "admin", "--volume", "red"
    assert "1200 points in time" in refusal(*words, "--keep", "hourly=600,daily=600")


def test_clones_and_their_jobs_stay_in_one_volume(cluster, mounts):
    red, volumes = mounts["red"], mounts["all"] / ".volumes"
    data = os.urandom(MIB)
    for name in ("red", "blue"):
        (mounts[name] / "tree").mkdir()
        write_synced(mounts[name] / "tree/large", data)
        cfs("clone", mounts[name] / "tree", mounts[name] / "twin")
        assert (mounts[name] / "twin/large").read_bytes() == data
    for source, target in (("red/tree", "blue/x"), ("red/tree", "../x"), (".", "red/../../x")):
        assert "cp -a" in refusal("clone", volumes / source, volumes / target)
    assert "rate of 1 to" in refusal("clone", red / "tree", red / "x", "--max-rate", "none")
    slow = "--max-rate", "4K", "--detach", "--json"
    jobs = [
        json.loads(cfs("clone", red / "project", red / f"slow{n}", *slow).stdout)["id"]
        for n in range(4)
    ]
    assert "which is the limit" in refusal("clone", red / "tree", red / "fifth")
    cfs("clone", mounts["blue"] / "file", mounts["blue"] / "unhindered")
    for name in ("blue", "default"):
        words = "admin", "job", "cancel", jobs[0], "--on", mounts[name]
        assert f"no job {jobs[0]} of yours" in refusal(*words)
    for number in jobs:
        cfs("admin", "job", "cancel", number, "--on", red)
    assert cluster.status()["health"] == "ok"


@pytest.mark.parametrize("name", ["red", "blue"])
def test_a_tenant_has_its_own_trash(cluster, mounts, name):
    own, other = mounts[name], mounts["blue" if name == "red" else "red"]
    for mount in (own, other, mounts["default"]):
        cfs("trash", "empty", mount)
    (own / "old").mkdir()
    write_synced(own / "old/report", bytes(4 * MIB))
    (other / "secret").touch()
    (other / "secret").unlink()
    shutil.rmtree(own / "old")
    there = mounts["all"] / ".volumes" / name
    assert trashed(own) == trashed(there) == ["/old/report", "/old"]
    assert [entry.split(".")[2] for entry in names(own / TRASH)] == ["report", "old"]
    assert trashed(mounts["default"]) == trashed(mounts["all"]) == []
    for mount in (own, there):
        cfs("undelete", mount / "old")
        assert (own / "old/report").stat().st_size == 4 * MIB
        shutil.rmtree(own / "old")

    def used():
        rows = json.loads(admin(cluster, "volume", "list", "--json").stdout)
        return next(row["bytes"] for row in rows if row["name"] == name)

    before = used()
    cfs("trash", "empty", own)
    until(lambda: used() <= before - 4 * MIB, seconds=30, what="the quota is released")
    assert (trashed(own), trashed(other)) == ([], ["/secret"])


def reopened(source, mount):
    """Open a directory by its file handle on a mount, and return the path that the kernel finds."""
    handle = ctypes.create_string_buffer((128).to_bytes(4, "little"), 136)
    number = ctypes.c_int()
    assert not LIBC.name_to_handle_at(-100, bytes(source), handle, ctypes.byref(number), 0)
    top = os.open(mount, os.O_RDONLY)
    try:
        descriptor = LIBC.open_by_handle_at(top, handle, os.O_RDONLY)
        assert descriptor >= 0, os.strerror(ctypes.get_errno())
        found = Path(f"/proc/self/fd/{descriptor}").readlink()
        os.close(descriptor)
        return found
    finally:
        os.close(top)


def test_a_tree_comes_back_at_the_limit_of_inodes(cluster, mounts):
    admin(cluster, "volume", "create", "small", "--inodes", 8)
    work = mounts["all"] / ".volumes/small/work"
    (work / "below").mkdir(parents=True)
    (work / "below/first").write_text("data")
    os.link(work / "below/first", work / "link")
    with pytest.raises(OSError, match="quota"):
        list(map(Path.touch, (work / str(number) for number in range(9))))
    before = sorted(work.rglob("*"))
    admin(cluster, "snapshot", "create", "full", "--volume", "small")
    shutil.rmtree(work / "below")
    cfs("undelete", work / "below")
    assert sorted(work.rglob("*")) == before
    shutil.rmtree(work)
    cfs("snapshot", "restore", "full", work / "below")
    cfs("snapshot", "restore", "full", work)
    assert sorted(work.rglob("*")) == before
    with pytest.raises(OSError, match="quota"):
        (work / "more").touch()
    admin(cluster, "volume", "remove", "small", "--yes")


@pytest.mark.parametrize("binding", ["kernel", "pyfuse3"])
def test_a_file_handle_opens_on_another_mount_of_the_volume(cluster, mounts, binding):
    (mounts["red"] / "a/b").mkdir(parents=True, exist_ok=True)
    point = cluster.mount.parent / f"red-{binding}"
    with cluster.mounted(point, "--binding", binding, options=["--volume", "red"]):
        assert reopened(mounts["red"] / "a/b", point) == point / "a/b"
        assert point.stat().st_ino == mounts["red"].stat().st_ino


def test_a_tenant_s_mount_survives_a_remount_and_a_killed_daemon(cluster, mounts):
    red, client = mounts["red"], cluster.join("red")
    with (red / "open").open("w+b", buffering=0) as file:
        file.write(b"one")
        cfs("remount", red)
        file.write(b"two")
        os.fsync(file.fileno())
        killed = processes.running(client)
        os.kill(killed, signal.SIGKILL)
        until(lambda: processes.running(client) not in (None, killed), seconds=60, what="revival")
        assert os.pread(file.fileno(), 9, 0) == b"onetwo"
    assert "open" in names(red)
    (red / "open").unlink()
    assert "/open" in trashed(red)
    cfs("sync", red)
    cfs("status", "--dir", client)
    cfs("bench", red, "--size", "1M", "--files", "5", "--seconds", "1")


def test_commands_translate_the_paths_of_a_volume_s_mounts(cluster, mounts):
    point = cluster.mount.parent / "part"
    admin(cluster, "quota", "set", mounts["red"] / "tree", "--bytes", "8M")
    quotas = json.loads(admin(cluster, "quota", "list", mounts["red"], "--json").stdout)
    assert [row["name"] for row in quotas] == ["/.volumes/red/tree"]
    with cluster.mounted(point, "--subdir", "/.volumes/red", options=["--all-volumes"]):
        assert trashed(point) == trashed(mounts["red"])
    options = f"subdir=/tree,cache_dir={cluster.state / 'cache'},cache_size=64M"
    cfs("mount-helper", cluster.join("fstab", options=["--volume", "red"]), point, "-o", options)
    try:
        assert (
            json.loads(admin(cluster, "explain", point / "large", "--json").stdout)["size"] == MIB
        )
        cfs("warmup", point)
        assert "whole volume" in refusal("trash", "list", point)
    finally:
        cfs("umount", point)


def test_the_python_api_starts_at_the_volume_s_root(cluster, mounts):
    with api.connect(cluster.join("program", options=["--volume", "blue"])) as fs:
        assert sorted(fs.listdir("/../..")) == names(mounts["blue"])
        assert [(s.name, s.path) for s in fs.list_snapshots()] == [("monday", "/")]
        with fs.open("/.snapshots/monday/file") as file:
            assert file.read() == "blue"
    with api.connect(cluster.state / "admin") as fs:
        fs.create_snapshot("python", "/.volumes/blue/tree")
        assert fs.list_snapshots("/.volumes/blue")[-1].path == "/.volumes/blue/tree"
        fs.delete_snapshot("python", "/.volumes/blue")


def test_reports_know_volumes(cluster, mounts, tmp_path):
    for name in ("red", "blue", "default"):
        write_synced(mounts[name] / "found", bytes(4096))

    def ask(*words):
        return admin(cluster, "admin", *words).stdout.split()

    sql = "SELECT volume, path FROM files WHERE name = 'found' ORDER BY 1"
    assert ask("query", sql)[2:] == [
        *("blue", "/.volumes/blue/found"),
        *("default", "/found"),
        *("red", "/.volumes/red/found"),
    ]
    assert ask("find", "--name", "found", "--volume", "default") == ["/found"]
    assert ask("find", "--name", "found", mounts["blue"]) == ["/.volumes/blue/found"]
    assert "/.volumes/blue/twin" in ask("top-dirs", "--volume", "blue")
    assert "no volume" in refusal("admin", "find", "--volume", "no", "--dir", cluster.state)
    (tmp_path / "prices").write_text("disk_tb_month = 10")
    cost = json.loads("".join(ask("cost", "--prices", tmp_path / "prices", "--json")))
    assert {row["name"] for row in cost["volumes"]} == {"red", "blue", "default", "later"}

    def busy():
        run("find", mounts["red"] / ".snapshots")
        return [row["key"] for row in json.loads("".join(ask("top", "--json")))["volume"]]

    until(lambda: "red" in busy(), seconds=30, what="cfs admin top shows the volume")


def test_a_nearly_full_volume_is_reported_to_those_whom_it_concerns(cluster, mounts):
    def told(name):
        directory = cluster.join(name) if name else cluster.state / "admin"
        return " ".join(json.loads(cfs("status", "--json", "--dir", directory).stdout)["problems"])

    space = os.statvfs(mounts["blue"])
    write_synced(mounts["blue"] / "filler", bytes(space.f_bavail * space.f_frsize - MIB))
    until(lambda: "blue (97% of its quota)" in told(""), seconds=30, what=lambda: told(""))
    assert "the volume blue uses 97% of its quota" in told("blue")
    assert "blue" not in told("red") + told("plain")
    targets = json.loads((cluster.state / TARGETS).read_text())
    [address] = [t["targets"][0] for t in targets if t["labels"]["instance"] == "meta1"]

    def value(name, volume="blue"):
        return metric_value(address, f'cfs_volume_{name}{{volume="{volume}"}}')

    assert value("used_bytes") == pytest.approx(31 * MIB, abs=MIB // 8)
    assert (value("quota_bytes"), value("quota_bytes", "red")) == (32 * MIB, None)
    assert value("stored_bytes") >= MIB
    assert value("operations_total") > value("operations_total", "later") == 0
    alert = 'cfs_cluster_problems{kind="volume_nearly_full"}'
    until(lambda: metric_value(address, alert) == 1, seconds=30, what="the alert's metric")


def test_the_console_manages_and_browses_volumes(cluster, mounts):
    blue = mounts["blue"]
    (blue / "papers").mkdir()
    for name in ("draft", "lost"):
        (blue / "papers" / name).write_text("first")
    admin(cluster, "snapshot", "create", "friday", blue / "papers")
    (blue / "papers/lost").unlink()
    made = admin(cluster, "admin", "token", "create", "wall", "--role", "viewer").stdout.strip()
    link = sign_in_link(cluster, "ann", "administrator")
    viewer = Api(link["url"], made)
    assert {row["name"] for row in viewer.get("/volumes")["volumes"]} >= {"blue", "red"}
    viewer.get("/files", path="/.volumes/red", expect=403)
    viewer.post("/volumes", name="green", expect=403)
    with chromium() as browser, visit(browser, link["link"]) as page:
        show(page, "volumes")
        page.get_by_role("button", name="Create volume").click()
        page.get_by_label("Name").fill("green")
        page.get_by_label("Quota in GiB").fill("2")
        page.get_by_text("cfs volume create green --quota 2147483648").wait_for()
        page.locator("dialog footer button").last.click()
        green = page.get_by_role("row").filter(has_text="of 2 GiB")
        green.get_by_role("button", name="Set limits").click()
        page.get_by_label("Quota in GiB").fill("")
        page.get_by_label("Operations a second").fill("500")
        page.get_by_text("cfs volume set green --quota none --operations 500").wait_for()
        page.locator("dialog footer button").last.click()
        page.get_by_text("500 operations/s").wait_for()
        page.get_by_role("link", name="blue").click()
        page.get_by_role("link", name="papers").click()
        page.get_by_text("draft").wait_for()
        page.locator("main").get_by_role("link", name="Trash").click()
        row = page.get_by_role("row").filter(has_text="/.volumes/blue/papers/lost")
        confirm(page, row.get_by_role("button", name="Restore"))
        assert (blue / "papers/lost").read_text() == "first"
        page.go_back()
        page.locator("main").get_by_role("link", name="Snapshots").click()
        page.get_by_role("link", name="friday").click()
        (blue / "papers/draft").write_text("changed")
        row = page.get_by_role("row").filter(has_text="draft")
        confirm(page, row.get_by_role("button", name="Restore"))
        until(lambda: "running" not in str(viewer.get("/jobs")["jobs"]), seconds=30, what="the job")
        assert (blue / "papers/draft").read_text() == "first"
        page.go_back()
        row = page.get_by_role("row").filter(has_text="friday")
        command = confirm(page, row.get_by_role("button", name="Delete"))
        assert command == "cfs snapshot delete --volume blue friday"
    assert "friday" not in names(blue / "papers/.snapshots")
