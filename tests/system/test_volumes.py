"""Volumes on real mounts: separate trees, keys, deduplication and quotas."""

import errno
import json
import os
import re
import shutil
import sqlite3

import pytest

from tests.system.cluster import cfs, run, until

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2)
MIB = 1 << 20


def admin(cluster, *words, **options):
    return cfs(*words, "--dir", cluster.state / "admin", **options)


def listed(cluster, name):
    rows = json.loads(admin(cluster, "volume", "list", "--json").stdout)
    return next(row for row in rows if row["name"] == name)


def names(directory):
    return sorted(path.name for path in directory.iterdir())


def error_of(action, *arguments):
    with pytest.raises(OSError) as error:
        action(*arguments)
    return error.value.errno


def write_synced(path, data):
    with path.open("wb") as file:
        file.write(data)
        os.fsync(file.fileno())


@pytest.fixture(scope="module")
def mounts(cluster):
    """Mounts of the default volume, of all volumes, and of the tenants of `red` and `blue`.

    The mount of all volumes is older than they are.
    """
    base = cluster.mount.parent
    found = {
        "default": cluster.second_mount(base / "plain"),
        "all": cluster.second_mount(base / "all", options=["--all-volumes"]) / ".volumes",
    }
    admin(cluster, "volume", "create", "red")
    admin(cluster, "volume", "create", "blue", "--quota", "16M", "--inodes", "50")
    for name in ("red", "blue"):
        found[name] = cluster.second_mount(base / name, options=["--volume", name])
    return found


def test_each_client_sees_only_its_tree(mounts):
    (mounts["red"] / "own").write_text("red")
    (mounts["default"] / "common").write_text("default")
    assert names(mounts["red"]) == ["own"]
    assert names(mounts["blue"]) == []
    assert names(mounts["default"]) == names(mounts["all"].parent) == ["common"]
    assert not (mounts["default"] / ".volumes").exists()
    assert names(mounts["all"]) == ["blue", "red"]
    assert (mounts["all"] / "red" / "own").read_text() == "red"


def test_a_client_of_all_volumes_writes_with_each_volume_s_key(cluster, mounts):
    data = os.urandom(2 * MIB)
    write_synced(mounts["all"] / "red" / "large", data)
    shutil.copyfile(mounts["all"] / "red" / "large", mounts["all"] / "blue" / "large")
    run("cp", mounts["all"] / "red" / "large", mounts["all"].parent / "large")
    for name in ("red", "blue", "default"):
        assert (mounts[name] / "large").read_bytes() == data
    write_synced(mounts["red"] / "twin", data)

    def stored():
        return sum(n["heartbeat"]["store"]["sealed_bytes"] for n in storage(cluster))

    # One copy for each volume: the twin is deduplicated against the other client's file.
    until(lambda: stored() // MIB == 6, seconds=20, what=lambda: f"{stored()} bytes are stored")
    (mounts["blue"] / "large").unlink()


def storage(cluster):
    return [node for node in cluster.status()["nodes"] if node["role"] == "storage"]


def test_links_and_roots_stay_where_they_are(mounts):
    red, blue = mounts["all"] / "red", mounts["all"] / "blue"
    (red / "file").write_text("x")
    (red / "directory").mkdir()
    for target in (blue, mounts["all"].parent):
        assert error_of(os.rename, red / "file", target / "file") == errno.EXDEV
        assert error_of(os.rename, red / "directory", target / "directory") == errno.EXDEV
        assert error_of(os.link, red / "file", target / "file") == errno.EXDEV
    assert error_of(os.mkdir, mounts["all"] / "green") == errno.EPERM
    assert error_of(os.rename, red, mounts["all"] / "green") == errno.EPERM
    assert error_of(os.rmdir, blue) == errno.EPERM
    assert error_of(os.rename, mounts["all"], mounts["all"].parent / "other") == errno.EPERM


def test_sqlite_commits_reach_another_mount(mounts):
    with sqlite3.connect(mounts["red"] / "db") as database:
        database.execute("create table t (n)")
        for number in range(20):
            database.execute("insert into t values (?)", (number,))
            database.commit()
    database.close()
    other = sqlite3.connect(mounts["all"] / "red" / "db")
    assert other.execute("select count(*) from t").fetchone() == (20,)
    other.close()


def test_the_list_of_quotas_names_the_volumes(cluster, mounts):
    table = admin(cluster, "quota", "list", "--all").stdout
    assert sorted(re.findall(r"volume (\w+)", table)) == ["blue", "red"]


def test_the_quota_counts_data_attributes_and_links(cluster, mounts):
    blue = mounts["blue"]
    space = os.statvfs(blue)
    assert (space.f_blocks * space.f_frsize, space.f_files) == (16 * MIB, 50)
    assert error_of(write_synced, blue / "big", bytes(17 * MIB)) == errno.EDQUOT
    os.truncate(blue / "big", 16 * MIB - 100_000)

    def is_settled():
        rows = json.loads(admin(cluster, "quota", "list", "--json").stdout)
        return rows[0]["bytes"] + rows[0]["promised"] < 16 * MIB - 99_000

    until(is_settled, seconds=20, what="the reservation of the refused write ends")
    os.setxattr(blue / "big", "user.first", bytes(60_000))
    assert error_of(os.setxattr, blue / "big", "user.second", bytes(60_000)) == errno.EDQUOT
    os.removexattr(blue / "big", "user.first")
    os.setxattr(blue / "big", "user.second", bytes(60_000))

    def link_many():
        for number in range(50):
            os.link(blue / "big", blue / f"link{number}")

    assert error_of(link_many) == errno.EDQUOT
    assert listed(cluster, "blue")["inodes"] == 50
    admin(cluster, "volume", "set", "blue", "--inodes", "none")
    (blue / "another").touch()
    admin(cluster, "quota", "check")
    admin(cluster, "admin", "fsck")


def test_the_users_of_a_volume_do_not_count_for_user_quotas(cluster, mounts):
    admin(cluster, "quota", "set", "--user", "4242", "--inodes", "1")
    for path in (mounts["red"] / "one", mounts["red"] / "two", mounts["default"] / "one"):
        path.touch()
        os.chown(path, 4242, 4242)


def test_a_tenant_restores_from_its_own_snapshots(cluster, mounts):
    red, default = mounts["red"], mounts["default"]
    (red / "paper").write_text("first")
    admin(cluster, "snapshot", "create", "monday", red)
    admin(cluster, "snapshot", "create", "whole")
    assert [names(mounts[name] / ".snapshots") for name in ("red", "blue", "default")] == [
        ["monday"],
        [],
        ["whole"],
    ]
    assert names(default / ".snapshots/whole") == names(default) != []
    (red / "paper").write_text("second")
    cfs("snapshot", "restore", "monday", red / "paper")
    assert (red / "paper").read_text() == "first"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("volume create Red", "cannot be the name of a volume"),
        ("volume create default", "choose another name"),
        ("volume create green --class missing", "no storage class 'missing'"),
        ("volume set green --quota 1G", "no volume 'green'"),
        ("volume set red --bandwidth 0", "would stop the volume"),
        ("node token --volume green", "no volume 'green'"),
        ("node token --volume red --role storage", "cannot be limited to a volume"),
    ],
)
@pytest.mark.usefixtures("mounts")
def test_mistakes_are_refused(cluster, words, message):
    done = admin(cluster, *words.split(), check=False)
    assert done.returncode
    assert message in done.stderr
