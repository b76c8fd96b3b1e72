"""Names whose directory was synced survive the death of their mount and of the metadata leaders.

Two users deliver mail, commit to git and write an SQLite database. Each prints what it has synced.
"""

import contextlib
import mailbox
import os
import signal
import sqlite3
import subprocess
import tempfile

import pytest

from tests.system.cluster import cfs, keeper_pid, make_accessible, run, until

OPTIONS = ("--newest-level", "--storage", 1)
PYTHON = "/usr/bin/python3"
MAIL = """
import mailbox, os
box = mailbox.Maildir("box")
new = os.open("box/new", os.O_RDONLY)
for _ in range(10_000):
    key = box.add(b"Subject: hello\\n\\ntext\\n")
    os.fsync(new)
    print(key, flush=True)
"""
SQLITE = """
import sqlite3
db = sqlite3.connect("db", isolation_level=None)
db.executescript("pragma synchronous = extra; create table t(n)")
for number in range(10_000):
    db.execute("insert into t values (?)", (str(number),))
    print(number, flush=True)
"""
GIT = """
git init -q -b main --template= . && git config core.fsync all
for number in $(seq 1000); do
    echo $number > file; git add file
    git -c user.name=a -c user.email=a@example.com commit -qm $number
    sync .git/refs/heads; echo $number
done
"""
PROGRAMS = {
    "mail": (1001, PYTHON, "-c", MAIL),
    "sqlite": (1002, PYTHON, "-c", SQLITE),
    "git": (1002, "sh", "-ec", GIT),
}


def stored(kind, directory):
    if kind == "mail":
        box = mailbox.Maildir(directory / "box", create=False)
        return {key for key, message in box.items() if message.get_payload() == "text\n"}
    if kind == "sqlite":
        with contextlib.closing(sqlite3.connect(directory / "db", timeout=90)) as db:
            assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
            return {number for (number,) in db.execute("select n from t")}
    git = ("git", "--git-dir", directory / ".git")
    run(*git, "fsck")
    return set(run(*git, "log", "--format=%s").stdout.split())


@contextlib.contextmanager
def working(kind, directory, log):
    user, *command = PROGRAMS[kind]
    directory.mkdir()
    os.chown(directory, user, user)
    environment = {"PATH": os.defpath, "HOME": str(directory)}
    with log.open("w") as output:
        process = subprocess.Popen(
            command,
            cwd=directory,
            user=user,
            group=user,
            env=environment,
            stdout=output,
            start_new_session=True,
        )
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait(120)


def sync_names(directory, names):
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        for name in names:
            os.mkdir("new", dir_fd=descriptor)
            os.rename("new", name, src_dir_fd=descriptor, dst_dir_fd=descriptor)
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def record_count(cluster):
    beats = (node["heartbeat"] for node in cluster.status()["nodes"] if node["heartbeat"])
    return sum(beat["counters"].get("journal_records", 0) for beat in beats)


def killer(cluster, name, mount, victims):
    """Return a function that kills the victims without first having to find them."""
    pids = [keeper_pid(mount)] * ("keeper" in victims) + [cluster.pid(name)]
    pids += [cluster.pid(meta) for meta in cluster.nodes("meta") if "leaders" in victims]

    def now():
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        if "leaders" in victims:
            cluster.up()

    return now


@pytest.fixture(params=["daemon", "keeper", "keeper-leaders"])
def doomed(cluster, tmp_path, request):
    """A directory on a new mount, its path on the other mount, and the function that kills."""
    cfs("admin", "set", "--dir", cluster.state / "admin", "lock_grace_s", 10)
    name = f"doomed{len(cluster.nodes())}-{tmp_path.name[5:].replace('_', '-')}"
    with cluster.mounted(tmp_path / "mnt", name=name) as mount:
        make_accessible(mount)
        before = record_count(cluster)

        def takes_journals():
            sync_names(tempfile.mkdtemp(dir=mount), ["a", "b", "c", "d"])
            return record_count(cluster) > before

        until(takes_journals, seconds=60, what="the replicas store records")
        (mount / name).mkdir()
        yield (
            mount / name,
            cluster.mount / name,
            killer(cluster, f"client-{name}", mount, request.param),
        )


@pytest.mark.acceptance
def test_programs_keep_what_they_have_synced(doomed, tmp_path):
    here, there, kill_now = doomed

    def synced(kind):
        return set((tmp_path / kind).read_text().split())

    with contextlib.ExitStack() as stack:
        for kind in PROGRAMS:
            stack.enter_context(working(kind, here / kind, tmp_path / kind))
        until(lambda: all(len(synced(k)) > 3 for k in PROGRAMS), seconds=120, what="all work")
        kill_now()
    for kind in PROGRAMS:
        assert synced(kind) <= stored(kind, there / kind), kind
        print(kind, len(synced(kind)))


@pytest.mark.acceptance
def test_names_survive_a_kill_right_after_their_fsync(doomed):
    here, there, kill_now = doomed
    names = [f"{number:03}" for number in range(60)]
    sync_names(here, names)
    kill_now()
    assert sorted(path.name for path in there.iterdir()) == names
