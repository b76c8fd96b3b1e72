"""Metadata nodes with several processes: `cfs node processes` on real clusters."""

import contextlib
import json
import operator
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import urllib.request
from pathlib import Path

import pytest

from cfs.cli.commands.status import fetch
from cfs.cli.commands.up import free_port
from cfs.fs.node import processes
from tests.system.cluster import cfs, make_accessible, until
from tests.system.conftest import running

pytestmark = pytest.mark.acceptance

WAIT_S = 180
SMALL = ("--storage", 1, "--profile", "1+0", "--groups", 8)
INSERTS = """
for n in $(seq 100000); do
  test -e ../stop && exit
  sqlite3 db "create table if not exists t(n); insert into t values($n)" || exit 1
  echo $n
done
"""


def admin(cluster, *words, **options):
    return cfs(*words, "--dir", cluster.state / "admin", timeout=400, **options)


def refusal(cluster, *words):
    done = admin(cluster, *words, check=False)
    assert done.returncode
    return " ".join(done.stderr.split())


def add_process(cluster, name):
    done = admin(cluster, "node", "processes", name, 2, "--first-port", free_port(), "--json")
    assert list(json.loads(done.stdout)["processes"]) == [name, f"{name}/2"]


def wait_for_leaders(cluster, *names):
    """Wait until exactly these processes exist, each leads a group, and nothing is moving."""
    seen = []

    def balanced():
        status = fetch(cluster.state / "admin", timeout_s=WAIT_S)
        metas = [node for node in status.nodes if node.role == "meta"]
        loads = [(n, load) for n in metas if n.heartbeat for load in n.heartbeat.groups]
        seen[:] = status.problems, status.map.groups, [(n.name, load) for n, load in loads]
        actual = {(load.group, n.node_id, load.role == "leader") for n, load in loads}
        wanted = {(g.group, v, v == g.voters[0]) for g in status.map.groups for v in g.voters}
        leading = {node.name for node, load in loads if load.role == "leader"}
        return (
            status.health == "ok"
            and actual == wanted
            and not any(group.learners for group in status.map.groups)
            and leading == {node.name for node in metas} == set(names)
        )

    until(balanced, seconds=WAIT_S, what=lambda: seen)


def wait_until_down(cluster, *names):
    def down():
        return {n.name for n in fetch(cluster.state / "admin").nodes if n.state == "down"}

    until(lambda: down() == set(names), seconds=WAIT_S, what=down)


def child_directory(cluster, name):
    (directory,) = (cluster.state / name / "processes").iterdir()
    return directory


def child_pid(cluster, name):
    return processes.running(child_directory(cluster, name))


def kill_child(cluster, name):
    pid = child_pid(cluster, name)
    os.kill(pid, signal.SIGKILL)
    until(lambda: child_pid(cluster, name) not in (None, pid), seconds=WAIT_S, what="a restart")


def kill_node(cluster, name):
    pids = cluster.pid(name), child_pid(cluster, name)
    cluster.kill(name)
    until(lambda: not any(map(processes.alive, pids)), seconds=WAIT_S, what="all processes exit")


def write_files(cluster, label):
    """Write a synced file in each of several top-level directories, and so in several shards."""
    for number in range(12):
        directory = cluster.mount / f"{label}{number}"
        directory.mkdir()
        with (directory / "file").open("w") as file:
            file.write(directory.name)
            file.flush()
            os.fsync(file.fileno())


def check_files(cluster, *labels):
    with cluster.mounted(cluster.mount.with_name("fresh")) as mount:
        for name in (f"{label}{number}" for label in labels for number in range(12)):
            assert (mount / name / "file").read_text() == name


def cpu_s(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def sqlite_load(cluster, logs):
    """Let two users commit to a database in each shard; yield a function that awaits progress."""
    make_accessible(cluster.mount)
    directories = [cluster.mount / f"sql{number}" for number in range(10)]
    writers = []
    for number, directory in enumerate(directories):
        directory.mkdir()
        os.chown(directory, 1001 + number % 2, -1)
        with (logs / directory.name).open("w") as log:
            command = ["/bin/sh", "-c", INSERTS]
            writers.append(
                subprocess.Popen(command, cwd=directory, stdout=log, user=1001 + number % 2)
            )

    def acknowledged():
        return [len((logs / directory.name).read_text().split()) for directory in directories]

    def progress(commits=2):
        before = acknowledged()
        until(
            lambda: min(map(operator.sub, acknowledged(), before)) >= commits,
            seconds=WAIT_S,
            what=acknowledged,
        )

    try:
        yield progress
        (cluster.mount / "stop").touch()
        assert not any(writer.wait(WAIT_S) for writer in writers)
    finally:
        for writer in writers:
            writer.kill()
    with cluster.mounted(cluster.mount.with_name("fresh")) as mount:
        for directory, count in zip(directories, acknowledged(), strict=True):
            with contextlib.closing(sqlite3.connect(mount / directory.name / "db")) as database:
                assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
                assert [n for (n,) in database.execute("select n from t")] == [*range(1, count + 1)]
    print(f"{sum(acknowledged())} commits verified")


def test_a_shard_moves_to_a_second_process_survives_its_death_and_moves_back(tmp_path):
    with running(tmp_path, "--meta", 1, "--shards", 1, *SMALL) as cluster:
        write_files(cluster, "before")
        add_process(cluster, "meta1")
        wait_for_leaders(cluster, "meta1", "meta1/2")
        write_files(cluster, "during")
        kill_child(cluster, "meta1")
        directory = child_directory(cluster, "meta1")
        admin(cluster, "node", "processes", "meta1", 1)
        until(lambda: not directory.exists(), seconds=WAIT_S, what="the process is removed")
        wait_for_leaders(cluster, "meta1")
        check_files(cluster, "before", "during")


@pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs sqlite3")
def test_nothing_is_lost_when_a_process_or_a_node_dies_under_load(tmp_path):
    nodes = ("meta1", "meta2", "meta3")
    names = (*nodes, *(f"{name}/2" for name in nodes))
    with running(tmp_path, "--shards", 5, *SMALL) as cluster:
        with sqlite_load(cluster, tmp_path) as progress:
            for name in nodes:
                add_process(cluster, name)
            wait_for_leaders(cluster, *names)
            pids = [*map(cluster.pid, nodes), *(child_pid(cluster, name) for name in nodes)]
            before = [*map(cpu_s, pids)]
            progress(15)
            used = [cpu_s(pid) - old for pid, old in zip(pids, before, strict=True)]
            print({name: round(seconds, 2) for name, seconds in zip(names, used, strict=True)})
            assert min(used) > max(used) / 10
            kill_child(cluster, "meta2")
            progress()
            kill_node(cluster, "meta1")
            progress()
        wait_until_down(cluster, "meta1", "meta1/2")
        status = fetch(cluster.state / "admin")
        assert (status.health, status.meta_survives) == ("degraded", 0)
        assert not any("meta1/2" in problem for problem in status.problems)
        beats = [n.heartbeat for n in status.nodes if n.name.endswith("/2") and n.heartbeat]
        assert any(beat.counters["journal_records"] for beat in beats)
        cluster.up()
        wait_for_leaders(cluster, *names)
        assert "2 metadata nodes are available" in refusal(cluster, "node", "drain", "meta1")
        admin(cluster, "admin", "scrub", "--deep")
        admin(cluster, "admin", "fsck")
        assert (
            "meta3/2"
            in admin(cluster, "admin", "drill", "node", "meta3", "--outage=20s", "--yes").stdout
        )
        admin(cluster, "node", "revoke", "--name", "meta2")
        wait_until_down(cluster, "meta2", "meta2/2")


def test_a_node_is_rebuilt_drained_and_recovered_with_all_its_processes(tmp_path):
    nodes = ("meta1", "meta2", "meta3", "meta2/2", "meta3/2")
    with running(tmp_path, "--shards", 3, *SMALL) as cluster:
        write_files(cluster, "first")
        add_process(cluster, "meta2")
        add_process(cluster, "meta3")
        admin(cluster, "admin", "shards", "set", 5)
        wait_for_leaders(cluster, *nodes)

        admin(cluster, "admin", "set", "grace_s", "30s")
        os.kill(child_pid(cluster, "meta2"), signal.SIGSTOP)

        def replicas():
            rows = json.loads(admin(cluster, "node", "usage", "--json").stdout)
            return [row["groups"] for row in rows if row["name"].startswith("meta2")]

        until(lambda: replicas() == [6, 0], seconds=WAIT_S, what=replicas)
        admin(cluster, "admin", "set", "grace_s", "10m")
        kill_child(cluster, "meta2")
        wait_for_leaders(cluster, *nodes)

        kill_node(cluster, "meta2")
        shutil.rmtree(cluster.state / "meta2/processes")
        assert "6 replicas" in cfs("node", "rebuild-meta", "--dir", cluster.state / "meta2").stdout
        cluster.up()
        wait_for_leaders(cluster, *nodes)

        cluster.up("--meta", 4)
        until(lambda: cluster.leads().get("meta4"), seconds=WAIT_S, what="the new node leads")
        admin(cluster, "node", "drain", "meta3")
        admin(cluster, "node", "remove", "meta3")
        kill_node(cluster, "meta3")
        wait_for_leaders(cluster, "meta1", "meta2", "meta2/2", "meta4")
        write_files(cluster, "second")
        cluster.settle(seconds=WAIT_S)

        cluster.down()
        for name in ("meta1", "meta3", "meta4"):
            shutil.rmtree(cluster.state / name)
        (cluster.state / "planned").write_text("meta2\nstorage1\n")
        cfs("node", "recover-meta", "--dir", cluster.state / "meta2", "--accept-loss")
        cluster.up()
        wait_for_leaders(cluster, "meta2", "meta2/2")
        check_files(cluster, "first", "second")
        admin(cluster, "admin", "fsck")


def test_metrics_keys_backups_and_the_second_site_cover_all_processes(tmp_path):
    with running(tmp_path / "a", "--meta", 1, "--shards", 1, "--metrics", *SMALL) as cluster:
        log = cluster.state / "meta1/log/node.log"
        with socket.create_server(("127.0.0.1", free_port())) as taken:
            admin(cluster, "node", "processes", "meta1", 2, "--first-port", taken.getsockname()[1])
            until(lambda: "uses the port" in log.read_text(), seconds=WAIT_S, what="an error")
            assert any("process meta1/2" in problem for problem in cluster.status()["problems"])
            write_files(cluster, "first")
        wait_for_leaders(cluster, "meta1", "meta1/2")
        for command in ("drain", "out", "remove", "set"):
            assert "is a process of metadata node" in refusal(cluster, "node", command, "meta1/2")

        targets = json.loads((cluster.state / "prometheus-targets.json").read_text())
        (address,) = (t["targets"][0] for t in targets if t["labels"]["instance"] == "meta1")

        def scraped():
            with urllib.request.urlopen(f"http://{address}/metrics") as page:
                return b'cfs_meta_replicas{role="leader",process="2"} 1' in page.read()

        until(scraped, seconds=WAIT_S, what="the metrics of the second process")
        report = json.loads(admin(cluster, "admin", "preflight", "--json", check=False).stdout)
        assert "all clocks are within" in str(report)

        pid = child_pid(cluster, "meta1")
        admin(cluster, "key", "replace-master")
        admin(cluster, "cluster", "rotate-ca")
        check_files(cluster, "first")  # by a client that trusts only the new CA
        assert child_pid(cluster, "meta1") == pid

        invitation = tmp_path / "invitation"
        invited = json.loads(admin(cluster, "site", "invite", "b", "--json").stdout)
        invitation.write_text(invited["invitation"])
        with running(tmp_path / "b", "--meta", 1, "--name=b", "--follow", invitation, *SMALL) as b:
            add_process(b, "meta1")
            wait_for_leaders(b, "meta1", "meta1/2")
            write_files(cluster, "second")
            (cluster.mount / "end").touch()
            until((b.mount / "end").exists, seconds=WAIT_S, what="replication")
            check_files(b, "first", "second")

        admin(cluster, "admin", "backup", tmp_path / "backup")
        key = shutil.copy(cluster.state / "meta1/master.key", tmp_path)
        cfs("down", "--state", cluster.state)
        assert not processes.alive(pid)
        assert processes.failure(child_directory(cluster, "meta1")) is None
        shutil.rmtree(cluster.state / "meta1")
        cfs(
            "admin",
            "restore",
            tmp_path / "backup",
            "--dir",
            cluster.state / "meta1",
            "--master-key",
            key,
        )
        cluster.up()
        wait_for_leaders(cluster, "meta1")
        check_files(cluster, "first", "second")
