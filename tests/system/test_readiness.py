"""`cfs admin preflight`, `cfs admin drill` and `cfs bench` on real clusters."""

import json
import os
import shutil
import signal
import subprocess
import sys

import pytest

from tests.system.cluster import cfs, cfs_json, run, until
from tests.system.conftest import running

pytestmark = pytest.mark.acceptance
GROUPS = 16
OPTIONS = ("--shards", 2)
SMALLEST = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--groups", GROUPS)


def admin(cluster, *words, check=True):
    return cfs("admin", *words, "--dir", cluster.state / "admin", check=check, timeout=400)


def drill(cluster, *words):
    done = cfs_json("admin", "drill", *words, "--dir", cluster.state / "admin", timeout=400)
    return json.loads(done.stdout.splitlines()[-1])


def refusal(cluster, *words):
    done = admin(cluster, *words, check=False)
    assert done.returncode in (1, 2), done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done.stderr


def not_passed(cluster, *options):
    done = cfs_json("admin", "preflight", "--dir", cluster.state / "admin", *options, check=False)
    assert done.stdout, done.stderr
    answer = json.loads(done.stdout)
    assert done.returncode == (0 if answer["ready"] else 1)
    assert all(check["fix"] for check in answer["checks"] if check["result"] in ("warn", "fail"))
    return {c["name"]: c["result"] for c in answer["checks"] if c["result"] in ("warn", "fail")}


def wait_for_health(cluster):
    until(lambda: cluster.status()["health"] == "ok", seconds=120, what=cluster.status)


def start_times(cluster):
    return {n["name"]: (n["heartbeat"] or {}).get("started_ms") for n in cluster.status()["nodes"]}


def start_drill(cluster, step, *words):
    """Start a drill, and return its process once it has announced `step`."""
    command = [sys.executable, "-m", "cfs.cli.main", "admin", "drill", *words, "--yes"]
    process = subprocess.Popen(
        [*command, "--dir", cluster.state / "admin"], stdout=subprocess.PIPE, text=True
    )
    assert any(step in line for line in process.stdout)
    return process


def store(cluster, name, size):
    (cluster.mount / name).write_bytes(os.urandom(size))
    run("sync", cluster.mount / name)


def test_preflight_and_the_restore_drill_verify_the_backup_and_the_key(cluster, tmp_path):
    cluster.settle()
    wait_for_health(cluster)
    store(cluster, "large", 1 << 20)
    store(cluster, "inline", 100)
    one_machine = {"domains": "fail", "replication": "warn"}
    assert not_passed(cluster, "--skip=space") == one_machine | {"keys": "fail", "backup": "fail"}

    backups, meta = tmp_path / "backups", cluster.state / "meta1"
    admin(cluster, "backup", backups)
    cfs("key", "split", "--dir", meta, "--keepers=2", "--threshold=2", "--out", tmp_path / "shares")
    shares = [f"--master-key={file}" for file in (tmp_path / "shares").iterdir()]
    options = ("--backup", backups, "--skip=space", "--skip=domains")
    assert not_passed(cluster, *options, *shares)["backup"] == "fail"  # it has no file data
    cfs("backup", "create", backups, "--dir", cluster.state / "admin")
    assert "is ready for production" in admin(cluster, "preflight", *options, *shares).stdout
    assert "not ready" in refusal(cluster, "preflight", *options, *shares, "--strict")
    (tmp_path / "wrong").write_bytes(bytes(32))
    wrong = f"--master-key={tmp_path}/wrong"
    assert not_passed(cluster, *options, wrong)["keys"] == "fail"
    assert "off the cluster" in refusal(cluster, "preflight", "--master-key", meta / "master.key")

    restore = ("restore", backups, "--scratch", tmp_path)
    result = drill(cluster, *restore, *shares)
    assert result["verified"] == result["extents"] > 4
    until(
        lambda: "backup" in not_passed(cluster, *options, "--max-backup-age=1s"),
        seconds=30,
        what="the backup is too old",
    )
    assert "exceeds 1 s" in refusal(cluster, "drill", *restore, *shares, "--max-rpo=1s")
    assert "does not decrypt" in refusal(cluster, "drill", *restore, wrong)
    manifest = json.loads(next(backups.glob("manifests/*")).read_text())
    next(backups.rglob(manifest["groups"]["1"]["pieces"][0])).write_bytes(b"damaged")
    assert "cannot be read" in refusal(cluster, "drill", *restore, *shares)
    assert not list(tmp_path.glob("cfs-drill-*"))


def test_bench_measures_a_mount_and_leaves_nothing(cluster):
    options = ("--size=2M", "--files=20", "--seconds=1", "--jobs=2")
    answer = json.loads(cfs_json("bench", cluster.mount, *options).stdout)
    counts = {result["name"]: result["operations"] for result in answer["results"]}
    assert answer["cfs"]
    assert (counts["sequential_read"], counts["create"], counts["delete"]) == (4, 40, 40)
    assert not list(cluster.mount.glob("cfs-bench-*"))


@pytest.mark.parametrize("kind", ["leader", "node"])
def test_a_drill_crashes_one_node_and_loses_nothing(cluster, kind):
    wait_for_health(cluster)
    before = start_times(cluster)
    assert "--yes" in refusal(cluster, "drill", kind)
    result = drill(cluster, kind, "--outage=20s", "--yes")
    assert (result["passed"], result["rpo_s"]) == (True, 0)
    assert 0.3 < result["rto_s"] < 20
    assert result["verified"] > result["writes_during_outage"] > 0
    assert [n for n, at in start_times(cluster).items() if at != before[n]] == [result["target"]]
    assert not (cluster.mount / ".cfs-drill").exists()


def test_the_node_returns_when_the_drill_is_killed(cluster):
    wait_for_health(cluster)
    with start_drill(cluster, "crashing", "node", "--outage=20s") as process:
        until(lambda: cluster.status()["health"] != "ok", seconds=20, what="the outage")
        process.kill()
    assert "is degraded" in refusal(cluster, "drill", "leader", "--yes")
    wait_for_health(cluster)
    assert "another drill" in refusal(cluster, "drill", "leader", "--yes")
    shutil.rmtree(cluster.mount / ".cfs-drill")


def test_the_restore_drill_tells_deleted_data_from_lost_data(tmp_path):
    with running(tmp_path / "a", *SMALLEST, *OPTIONS) as cluster:
        for kind in ("node", "leader"):
            assert "would not survive" in refusal(cluster, "drill", kind, "--yes")
        for name in ("kept", "deleted"):
            store(cluster, name, 200_000)
        backups = tmp_path / "backups"
        admin(cluster, "backup", backups, "--with-key", cluster.state / "meta1")
        (cluster.mount / "deleted").unlink()
        cfs("sync", cluster.mount)
        cluster.kill(cluster.nodes("stor")[0])
        done = admin(cluster, "drill", "restore", backups, "--json", check=False)
        result = json.loads(done.stdout.splitlines()[-1])
        assert (done.returncode, result["passed"], result["verified"]) == (1, False, 0)
        assert 0 < result["extents_deleted_since"] < result["extents"]
        assert result["failures"][0].endswith(f"inode {(cluster.mount / 'kept').stat().st_ino}")


def test_the_site_drill_restores_the_roles_even_when_interrupted(tmp_path):
    invitation = tmp_path / "invitation"
    with running(tmp_path / "a", "--name=site-a", *SMALLEST, *OPTIONS) as a:
        invitation.write_text(cfs("site", "invite", "site-b", "--dir", a.state / "admin").stdout)
        with running(tmp_path / "b", "--name=site-b", *SMALLEST, "--follow", invitation) as b:
            admin(b, "set", "site_period_s", 3)
            until(lambda: "replication" not in not_passed(a), seconds=120, what="replication")
            assert "not a client of site-b" in refusal(a, "drill", "site", "--peer", a.state)
            options = ("site", "--peer", b.state, "--observe=4s")
            result = drill(a, *options, "--yes")
            assert result["verified"] == 11
            assert result["rpo_s"] > 1
            for cluster in (a, b):
                wait_for_health(cluster)
            with start_drill(a, "failing over", *options) as process:
                process.terminate()
                assert process.wait(timeout=300) == 128 + signal.SIGINT
            until(
                lambda: not run("touch", a.mount / "writable", check=False).returncode,
                seconds=30,
                what="site-a is the primary",
            )
            assert not (a.mount / ".cfs-drill").exists()
