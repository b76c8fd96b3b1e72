"""One machine survives the loss of any disk, and grows to four unequal machines under load."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import lmdb
import pytest

from cfs.cli.commands.up import free_port
from cfs.core.ids import ROOT_GROUP
from cfs.core.meta import keys
from cfs.core.root import records
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.membership.directory import GONE_BACK, NodeDirectory
from cfs.fs.meta.mirror import history
from cfs.fs.meta.mirror.copy_format import files_on
from cfs.fs.meta.state.state import State
from cfs.fs.node import processes
from cfs.fs.root.storage.segments.collector import HELD
from tests.system import redundancy
from tests.system.cluster import cfs, paused, run, until
from tests.system.conftest import running
from tests.system.redundancy import admin
from tests.system.runbook import compare, examples_in
from tests.system.test_scrub import findings, scrub
from tests.system.under_load import WAIT_S, kill, start, under_load, wait_for_health

SECRET = "the salaries of the board"
OPTIONS = ("--meta", 1, "--shards", 1, "--groups", 16)


@pytest.fixture
def new_disk(tmp_path_factory):
    """Return a function that mounts a file system of some MiB, which is a device of its own."""
    with contextlib.ExitStack() as mounts:

        def mount(mib=400):
            path = tmp_path_factory.mktemp("disk")
            run("mount", "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs", path)
            mounts.callback(run, "umount", "--lazy", path, check=False)
            return path

        yield mount


def as_options(disks):
    return [word for disk in disks for word in ("--disk", disk)]


def lose_disk(cluster, name, disk):
    kill(cluster, name)
    run("umount", "--lazy", disk)
    start(cluster, name)
    until(lambda: f"{name} lacks" in str(cluster.status()["problems"]), seconds=WAIT_S, what=name)


def wait_until_it_survives(cluster, machines, disks):
    def survives():
        status = cluster.status()
        found = status["health"], status["survives"]["storage_nodes"], status["survives_disks"]
        return found == ("ok", machines, disks) and "re-encoded" not in str(status["problems"])

    until(survives, seconds=2 * WAIT_S, what=lambda: cluster.status()["problems"])


def add_disk(cluster, name, disk, *options, check=True):
    words = ("node", "add-disk", "--dir", cluster.state / name, "--disk", disk, *options)
    return cfs(*words, check=check)


def add_machine(cluster, name, disks, role="storage"):
    options = ("--host", "127.0.0.1", "--port", free_port(), "--log-file", "log/node.log")
    token = cfs("node", "token", "--role", role, "--dir", cluster.state / "admin").stdout
    identity = ("--token", token.strip(), "--dir", cluster.state / name, "--name", name)
    cfs("node", "join", *identity, *options, *as_options(disks))
    start(cluster, name)
    until(lambda: redundancy.state_of(cluster, name) == "in", seconds=WAIT_S, what=name)


def wait_for_mirror(cluster, copies):
    def counts():
        nodes = (node for node in cluster.status()["nodes"] if node["role"] == "meta")
        return {
            node["heartbeat"] and node["heartbeat"]["counters"]["mirror_copies"] for node in nodes
        }

    until(lambda: counts() == {copies}, seconds=WAIT_S, what=counts)


def write_durably(path, data):
    """Write in synced pieces, so that the last ones are only in the file's journal."""
    with path.open("wb", buffering=0) as file:
        for piece in range(4):
            file.write(data[piece * len(data) // 4 : (piece + 1) * len(data) // 4])
            os.fsync(file.fileno())


def lose_system_disk(cluster, disks):
    """Cut the power, check that the data disks reveal nothing, and return the saved master key."""
    cluster.down()
    key = shutil.copy(cluster.state / "meta1/master.key", cluster.state.parent)
    secrets = [SECRET.encode(), NodeDirectory(cluster.state / "meta1").master_key()]
    secrets += [pem.read_bytes().splitlines()[1] for pem in cluster.state.glob("*/*/identity.pem")]
    secrets.append(json.loads((cluster.state / "admin/s3-key.json").read_text())["secret"].encode())
    for file in (path for disk in disks for path in disk.rglob("*") if path.is_file()):
        stored = file.read_bytes()
        assert not [secret for secret in secrets if secret in stored], file
    shutil.rmtree(cluster.state)
    return key


def restore_meta(cluster, key, disks, *options, check=True):
    place = ("--dir", cluster.state / "meta1", "--master-key", key)
    return cfs("node", "restore-meta", *place, *as_options(disks), *options, check=check)


def test_up_returns_when_the_mirror_has_its_copies(tmp_path, new_disk):
    state, disks = ("--state", tmp_path / "state"), as_options(new_disk() for _ in range(3))
    try:
        shown = cfs("up", *state, "--no-mount", *OPTIONS, *disks).stdout
    finally:
        cfs("down", *state, check=False)
    assert "health ok" in shown
    assert "the metadata is mirrored on 2 data disks" in shown


def test_one_machine_loses_a_data_disk_and_then_its_system_disk(tmp_path, new_disk):
    disks = [new_disk() for _ in range(3)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        assert (
            "can lose no machine, but any 1 disk,"
            in cfs("status", "--dir", cluster.state / "admin").stdout
        )
        with under_load(cluster, large_bytes=4 << 20) as load:
            lose_disk(cluster, "storage1", disks[0])
            load.progress()
            assert "too few devices are left" in str(cluster.status()["problems"])
            admin(cluster, "set", "grace_s", 5)
            (unmounted := tmp_path / "forgotten").mkdir()
            assert "mount the disk" in add_disk(cluster, "storage1", unmounted, check=False).stderr
            pid = cluster.pid("storage1")
            add_disk(cluster, "storage1", added := new_disk())
            wait_for_health(cluster)
            assert cluster.pid("storage1") == pid
            wait_for_mirror(cluster, 2)
        admin(cluster, "set", "lock_grace_s", 1)  # the next mount waits for this one's leases
        (cluster.mount / f"{SECRET}.link").symlink_to(SECRET)
        os.setxattr(cluster.mount, "user.note", SECRET.encode())
        write_durably(cluster.mount / SECRET, SECRET.encode() * 100)
        lost, left = [f"--lost-disk={disk}" for disk in disks[:2]], [disks[2], added]
        key = lose_system_disk(cluster, [disks[1], *left])

        refused = cfs("up", "--state", cluster.state, "--no-mount", *as_options(left), check=False)
        assert "run 'cfs node restore-meta" in refused.stderr
        assert "--lost-disk" in restore_meta(cluster, key, left, check=False).stderr
        assert "may be missing" in restore_meta(cluster, key, left, *lost, check=False).stderr
        restore_meta(cluster, key, left, *lost, "--accept-loss")
        cluster.up(*as_options(left))
        assert (cluster.mount / SECRET).read_text() == SECRET * 100
        assert (cluster.mount / f"{SECRET}.link").read_text() == SECRET * 100
        assert os.getxattr(cluster.mount, "user.note") == SECRET.encode()
        load.compare(cluster.mount)
        wait_for_mirror(cluster, 2)
        admin(cluster, "release")
        add_disk(cluster, "storage1", new_disk())
        wait_for_health(cluster)


@pytest.mark.acceptance
def test_a_start_with_an_emptied_log_does_not_pass_the_damage_on_to_the_mirror(tmp_path, new_disk):
    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        write_durably(cluster.mount / "file", SECRET.encode())
        cluster.down()
        meta = cluster.state / "meta1"
        for segment in meta.glob("wal/wal-*"):
            os.truncate(segment, 0)
        assert "has later changes" in cfs("serve", "meta", "--dir", meta, check=False).stderr
        printed = restore_meta(cluster, meta.rename(tmp_path / "old") / "master.key", disks).stdout
        ((_, command, documented),) = examples_in("one-machine.md", "Replace the system disk")
        compare(command, documented.replace(" a is", " meta1 is").replace("/srv/a", "…"), printed)
        cluster.up(*as_options(disks))
        assert (cluster.mount / "file").read_text() == SECRET


@pytest.mark.acceptance
def test_a_rotation_of_the_master_key_survives_a_lost_and_a_reverted_system_disk(
    tmp_path, new_disk
):
    def rewrapped():
        rows = json.loads(admin(cluster, "jobs", "--json").stdout)
        return "delete the old key" in str(rows)

    def refusal():
        return cfs("serve", "meta", "--dir", meta, check=False).stderr

    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        admin(cluster, "set", "lock_grace_s", 1)
        write_durably(cluster.mount / "file", SECRET.encode() * 50_000)
        meta = cluster.state / "meta1"
        cluster.down()
        shutil.copytree(meta, tmp_path / "snapshot")
        cluster.up()
        words = ("key", "replace-master", "--dir", cluster.state / "admin")
        with subprocess.Popen([sys.executable, "-m", "cfs.cli.main", *words]) as command:
            try:
                until(rewrapped, seconds=WAIT_S, what="the secrets have the next key")
                kill(cluster, "meta1")
            finally:
                command.kill()
        key = lose_system_disk(cluster, disks)
        restore_meta(cluster, key, disks)
        cluster.up(*as_options(disks))
        assert (cluster.mount / "file").read_text() == SECRET * 50_000
        until(lambda: not (meta / "master.next").exists(), seconds=WAIT_S, what="the promotion")
        runs = meta / history.FILE_NAME
        until(lambda: history.decode(runs.read_bytes()).key[0] == 2, seconds=WAIT_S, what="rewrap")

        cluster.down()
        copies = [files_on(disk) for disk in disks]
        shutil.copyfile(tmp_path / "snapshot/master.key", meta / "master.key")
        assert "master.key is not the key of this node's metadata" in refusal()
        shutil.rmtree(meta)
        shutil.copytree(tmp_path / "snapshot", meta, copy_function=shutil.copy)  # without the times
        assert "with the master key that was saved last" in refusal()
        assert [files_on(disk) for disk in disks] == copies


@pytest.mark.acceptance
def test_the_saved_key_restores_all_processes_until_its_successor_is_confirmed(tmp_path, new_disk):
    def workers():
        return admin(cluster, "jobs", "--workers", "--json").stdout

    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, "--meta", 1, "--shards", 2, *OPTIONS[4:], *as_options(disks)) as cluster:
        meta = cluster.state / "meta1"
        cfs("node", "processes", "meta1", 2, "--dir", cluster.state / "admin")
        wait_for_mirror(cluster, 2)
        admin(cluster, "set", "lock_grace_s", 1)
        old = shutil.copy(meta / "master.key", tmp_path / "old.key")
        assert "key confirm" in cfs("key", "replace-master", "--dir", meta.parent / "admin").stdout
        until(lambda: "run cfs key confirm" in workers(), seconds=WAIT_S, what="the reminder")
        write_durably(cluster.mount / "file", SECRET.encode())
        right = NodeDirectory(meta).master_key()
        NodeDirectory(meta).write_master_key(bytes(32))
        until(lambda: workers().count("not the key in use") == 2, seconds=WAIT_S, what=workers)
        NodeDirectory(meta).write_master_key(right)
        new = lose_system_disk(cluster, disks)
        assert "was replaced after this one was saved" in restore_meta(cluster, old, disks).stderr
        cluster.up(*as_options(disks))
        assert (cluster.mount / "file").read_text() == SECRET
        assert "no longer open" in cfs("key", "confirm", "--dir", meta, "--master-key", new).stdout
        until(lambda: "key confirm" not in workers(), seconds=WAIT_S, what="the reminder ends")
        lose_system_disk(cluster, disks)
        assert "does not open" in restore_meta(cluster, old, disks, check=False).stderr
        restore_meta(cluster, new, disks)


@pytest.mark.acceptance
def test_a_restore_undoes_a_stale_read_on_which_later_changes_rest(tmp_path, new_disk):
    def records():
        return lmdb.open(str(cluster.state / "meta1/state"), map_size=1 << 30)

    def flush():
        cfs("umount", cluster.mount)
        scrub(cluster, "--deep")
        cluster.up()

    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        (file := cluster.mount / "directory/file").parent.mkdir()
        file.touch()
        inode = keys.inode(file.stat().st_ino)
        flush()
        with records() as environment, environment.begin() as txn:
            (stale,) = [pair for pair in txn.cursor() if pair[0][2:] == inode]
        os.chown(file, 7, 7)
        flush()
        cluster.down()
        cluster.up()  # the start has verified the records, and has cached none
        with records() as environment, environment.begin(write=True) as txn:
            txn.put(*stale)
        scrub(cluster, "--report")  # any write makes the node leave its view of the store
        file.chmod(0o600)
        assert file.stat().st_uid == 0
        write_durably(cluster.mount / "later", SECRET.encode())
        scrub(cluster, "--deep")
        until(
            lambda: (
                "run cfs node restore-meta" in admin(cluster, "jobs", "--workers", "--json").stdout
            ),
            seconds=WAIT_S,
            what="the advice",
        )
        key = lose_system_disk(cluster, disks)
        assert "has read stale records" in restore_meta(cluster, key, disks, check=False).stderr
        restore_meta(cluster, key, disks, "--accept-loss")
        cluster.up(*as_options(disks))
        assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (7, 0o600)
        assert (cluster.mount / "later").read_text() == SECRET
        wait_for_mirror(cluster, 2)
        admin(cluster, "fsck")


@pytest.mark.acceptance
def test_changes_wait_and_reads_go_on_while_the_mirror_has_no_disk(tmp_path, new_disk):
    def is_reported():
        return "files cannot be changed" in admin(cluster, "jobs", "--workers", "--json").stdout

    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        write_durably(cluster.mount / "old", SECRET.encode())
        with ThreadPoolExecutor() as pool:
            with contextlib.ExitStack() as covers:
                for disk in disks:
                    run("mount", "-t", "tmpfs", "tmpfs", disk)
                    covers.callback(run, "umount", "--lazy", disk)
                writing = pool.submit(write_durably, cluster.mount / "new", SECRET.encode())
                until(is_reported, seconds=WAIT_S, what="the report")
                assert (cluster.mount / "old").read_text() == SECRET
                setting = ("admin", "set", "grace_s", 77, "--dir", cluster.state / "admin")
                assert "so it was not made" in cfs(*setting, check=False).stderr
                assert not writing.done()
            writing.result(2 * WAIT_S)
        cfs(*setting)
        wait_for_mirror(cluster, 2)
        key, former, disks = lose_system_disk(cluster, disks), disks, [new_disk(), new_disk()]
        for old, new in zip(former, disks, strict=True):  # the node must find them at other paths
            shutil.copytree(old, new, dirs_exist_ok=True)
            run("umount", old)
        restore_meta(cluster, key, disks)
        cluster.up(*as_options(disks))
        assert (cluster.mount / "new").read_text() == SECRET
        assert re.search(r"grace_s +77 ", admin(cluster, "settings").stdout)


@pytest.mark.acceptance
def test_one_of_two_metadata_nodes_is_restored_without_proof_and_heals_its_key(tmp_path, new_disk):
    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, "--meta", 2, *OPTIONS[2:], *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        write_durably(cluster.mount / "file", SECRET.encode())
        meta, home = cluster.state / "meta2", NodeDirectory(cluster.state / "meta1")
        kill(cluster, "meta2")
        key = meta.rename(tmp_path / "old") / "master.key"
        place = (
            "--dir",
            meta,
            "--master-key",
            key,
            "--node",
            NodeDirectory(key.parent).membership().node_id,
        )
        lost = ("--disk", disks[0], "--lost-disk", disks[1], "--accept-loss")
        assert "supply any later changes" in cfs("node", "restore-meta", *place, *lost).stdout
        start(cluster, "meta2")
        write_durably(cluster.mount / "second", SECRET.encode())
        wait_for_mirror(cluster, 2)

        kill(cluster, "meta2")
        NodeDirectory(meta).write_master_key(bytes(32))
        start(cluster, "meta2")
        until(
            lambda: NodeDirectory(meta).master_key() == home.master_key(),
            seconds=WAIT_S,
            what="the key",
        )
        assert NodeDirectory(meta).session_key() == home.session_key()
        wait_for_mirror(cluster, 2)
        assert (cluster.mount / "file").read_text() == SECRET


@pytest.mark.acceptance
def test_a_recovery_that_rewrites_the_log_does_not_overtake_a_newer_copy(tmp_path, new_disk):
    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        admin(cluster, "set", "lock_grace_s", 1)
        for number in range(30):
            write_durably(cluster.mount / f"old{number}", os.urandom(8000))
        meta = cluster.state / "meta1"
        with paused(cluster.pid("meta1")):
            shutil.copytree(meta, tmp_path / "snapshot", ignore=shutil.ignore_patterns("run.pid"))
        write_durably(cluster.mount / "file", SECRET.encode())
        cluster.down()
        shutil.rmtree(meta)
        (tmp_path / "snapshot").rename(meta)
        cfs("node", "recover-meta", "--dir", meta, "--accept-loss")
        output = cfs("serve", "meta", "--dir", meta, check=False, timeout=WAIT_S).stderr
        assert "has later changes" in output
        restore_meta(cluster, meta.rename(tmp_path / "old") / "master.key", disks)
        cluster.up(*as_options(disks))
        assert (cluster.mount / "file").read_text() == SECRET


def damage(path, text):
    """Flip a bit in every occurrence of a text, in place."""
    with path.open("r+b", buffering=0) as file:
        for found in re.finditer(re.escape(text), file.read()):
            os.pwrite(file.fileno(), bytes([text[0] ^ 1]), found.start())


@pytest.mark.acceptance
def test_scrub_repairs_the_mirror_and_the_state_from_each_other(tmp_path, new_disk):
    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        write_durably(cluster.mount / "file", b"data")
        os.setxattr(cluster.mount / "file", "user.note", SECRET.encode())
        state = cluster.state / "meta1/state/data.mdb"
        until(lambda: SECRET.encode() in state.read_bytes(), seconds=WAIT_S, what="the flush")
        damage(state, SECRET.encode())
        scrub(cluster, "--deep")
        assert "fails its checksum; rewritten" in str(findings(cluster, "--all"))
        (copy,) = files_on(disks[0])
        damage(copy, copy.read_bytes()[300:332])
        scrub(cluster, "--deep")
        assert f"{copy} is damaged" in str(findings(cluster, "--all"))
        assert findings(cluster) == []
        assert not copy.exists()
        wait_for_mirror(cluster, 2)
        cluster.down()
        cluster.up()
        assert os.getxattr(cluster.mount / "file", "user.note") == SECRET.encode()


@pytest.mark.acceptance
def test_a_reverted_node_stops_until_its_newer_mirror_is_discarded(tmp_path, new_disk):
    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        meta = cluster.state / "meta1"
        cluster.down()
        shutil.copytree(meta, tmp_path / "snapshot")
        cluster.up()
        write_durably(cluster.mount / "file", SECRET.encode())
        cluster.down()
        shutil.rmtree(meta)
        (tmp_path / "snapshot").rename(meta)
        output = cfs("serve", "meta", "--dir", meta, check=False).stderr
        discard = output.rpartition("up, run cfs ")[2].split()
        assert set(discard[2:]) == {str(path) for disk in disks for path in files_on(disk)}
        assert "confirm it with --yes" in cfs(*discard, check=False).stderr
        assert "is no copy" in cfs(*discard, meta / "map", "--yes", check=False).stderr
        assert all(map(files_on, disks))
        cfs(*discard, "--yes")
        cluster.up()
        wait_for_mirror(cluster, 2)
        assert not (cluster.mount / "file").exists()
        assert not list(disks[0].glob("metadata-mirror/*.missing"))
        until(lambda: not (meta / GONE_BACK).exists(), seconds=WAIT_S, what="the hold begins")
        assert json.loads(admin(cluster, "release", "--json").stdout)["released"]

        cluster.down()
        with contextlib.closing(LmdbStore(meta / "state")) as store:
            counters = records.get_counters(State(store).groups[ROOT_GROUP])
        assert counters.next_session > 1 << 18  # beyond those of the lost history
        (meta / "state/data.mdb").write_bytes(b"damaged" * 2000)
        output = cfs("serve", "meta", "--dir", meta, check=False).stderr
        assert "cfs node restore-meta" in output
        assert "peers" not in output
        assert "restore-meta" in cfs("node", "rebuild-meta", "--dir", meta, check=False).stderr


@pytest.mark.acceptance
def test_an_unknown_copy_stops_the_collector_and_an_overwritten_state_the_node(tmp_path, new_disk):
    def is_held():
        rows = json.loads(admin(cluster, "jobs", "--workers", "--json").stdout)
        return any(row["name"] == "collector" and row["progress"] == HELD for row in rows)

    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        wait_for_mirror(cluster, 2)
        meta = cluster.state / "meta1"
        with paused(cluster.pid("meta1")):
            earlier = (meta / "state/data.mdb").read_bytes()
        write_durably(cluster.mount / "file", SECRET.encode() * 50_000)

        assert not is_held()
        unknown = files_on(disks[0])[0].with_name(f"1-{0:016}.current")
        unknown.write_bytes(b"damaged" * 2000)
        until(is_held, seconds=WAIT_S, what="the collector waits")
        cfs("node", "discard-mirror", unknown, "--yes")
        until(lambda: not is_held(), seconds=WAIT_S, what="the collector goes on")

        state = meta / "state/data.mdb"
        until(lambda: state.read_bytes() != earlier, seconds=WAIT_S, what="a flush")
        with paused(cluster.pid("meta1")), state.open("r+b") as file:
            file.write(earlier)
        until(lambda: not processes.running(meta), seconds=WAIT_S, what="the node stops")
        restore_meta(cluster, lose_system_disk(cluster, disks), disks)
        cluster.up(*as_options(disks))
        assert (cluster.mount / "file").read_bytes() == SECRET.encode() * 50_000


@pytest.mark.acceptance
def test_an_outdated_mirror_of_several_processes_is_restored_only_on_request(tmp_path, new_disk):
    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, "--shards", 4, "--groups", 16, *as_options(disks)) as cluster:
        cfs("node", "processes", "meta1", 2, "--dir", cluster.state / "admin")
        until(
            lambda: len(cluster.leads()) == 2 and min(cluster.leads().values()),
            seconds=WAIT_S,
            what=cluster.leads,
        )
        wait_for_mirror(cluster, 2)
        write_durably(cluster.mount / "first", SECRET.encode() * 50_000)
        restore_meta(cluster, lose_system_disk(cluster, disks), disks)
        cluster.up(*as_options(disks))
        wait_for_mirror(cluster, 2)
        key = lose_system_disk(cluster, disks)
        for path in (path for disk in disks for path in files_on(disk)):
            path.rename(path.with_suffix(".outdated"))
        assert "--accept-loss" in restore_meta(cluster, key, disks, check=False).stderr
        assert "later changes are lost" in restore_meta(cluster, key, disks, "--accept-loss").stdout
        cluster.up(*as_options(disks))
        assert (cluster.mount / "first").read_text() == SECRET * 50_000
        assert "cfs admin release" in str(cluster.status()["problems"])


@pytest.mark.acceptance
def test_the_metadata_moves_to_new_machines_and_absent_clients_find_them(tmp_path, new_disk):
    disks = [new_disk() for _ in range(2)]
    with running(tmp_path, *OPTIONS, *as_options(disks)) as cluster:
        write_durably(cluster.mount / "file", SECRET.encode())
        wait_for_mirror(cluster, 2)
        laptop = cluster.join("laptop")
        with paused(cluster.pid("client")):
            for name in ("meta2", "meta3", "meta4"):
                add_machine(cluster, name, (), role="meta")
            until(lambda: cluster.status()["survives"]["metadata_nodes"], seconds=WAIT_S, what="1")
            cfs("node", "drain", "meta1", "--dir", cluster.state / "admin")
            until(lambda: not any(map(files_on, disks)), seconds=WAIT_S, what="the mirror ends")
            cfs("node", "remove", "meta1", "--dir", cluster.state / "admin")
            with contextlib.suppress(AssertionError, ProcessLookupError):  # it exits when removed
                kill(cluster, "meta1")
        (tmp_path / "laptop").mkdir()
        advice = f"run 'cfs node rediscover HOST --dir {laptop}'"
        assert advice in cfs("status", "--dir", laptop, check=False).stderr
        assert advice in cfs("mount", "--dir", laptop, tmp_path / "laptop", check=False).stderr
        nodes = {node["name"]: node["address"] for node in cluster.status()["nodes"]}
        wrong = cfs("node", "rediscover", nodes["storage1"], "--dir", laptop, check=False)
        assert "use the address of a running metadata node" in wrong.stderr
        for client in (laptop, cluster.state / "client"):
            found = cfs("node", "rediscover", nodes["meta3"], "--dir", client)
            assert "knows the metadata nodes meta2, meta3, meta4" in found.stdout
        run("cp", cluster.mount / "file", cluster.mount / "copy")
        with cluster.mounted(second := tmp_path / "laptop"):
            assert (second / "copy").read_text() == SECRET


@pytest.mark.acceptance
def test_one_machine_grows_to_four_and_loses_a_disk_at_each_stage(tmp_path, new_disk):
    first = [new_disk() for _ in range(3)]
    second, third, fourth = ([new_disk(mib) for _ in range(3)] for mib in (400, 600, 900))
    with running(tmp_path, *OPTIONS, *as_options(first)) as cluster, under_load(cluster) as load:
        admin(cluster, "set", "grace_s", 10)
        lose_disk(cluster, "storage1", first[0])
        for _ in range(2):
            add_disk(cluster, "storage1", new_disk())
        wait_until_it_survives(cluster, 0, 1)

        add_machine(cluster, "storage2", second)
        admin(cluster, "rebalance")
        lose_disk(cluster, "storage2", second[0])
        wait_until_it_survives(cluster, 0, 1)

        add_machine(cluster, "storage3", third)
        admin(cluster, "rebalance")
        wait_until_it_survives(cluster, 1, 1)
        admin(cluster, "profile", "set", "4+2", "--detach")
        wait_until_it_survives(cluster, 1, 2)
        lose_disk(cluster, "storage3", third[0])
        wait_until_it_survives(cluster, 1, 2)

        add_machine(cluster, "storage4", fourth)
        admin(cluster, "rebalance")
        lose_disk(cluster, "storage1", first[1])
        wait_until_it_survives(cluster, 1, 2)
        usage = json.loads(admin(cluster, "node", "list", "--json").stdout)
        weights = {node["name"]: node["weight"] for node in usage}
        assert weights["storage4"] > weights["storage3"] > weights["storage2"]
        kill(cluster, "storage4")
        load.progress()
        until(lambda: redundancy.state_of(cluster, "storage4") == "out", seconds=WAIT_S, what="out")
        wait_until_it_survives(cluster, 1, 2)
        kill(cluster, "storage2")
