"""Demanding applications on a mount: databases and file system stress tools.

The small ones run in CI. PostgreSQL and stress-ng run only at full size, if installed.
"""

import contextlib
import os
import pwd
import re
import shutil
import sqlite3
import subprocess
import sys

import pytest

from tests.system.cluster import full, make_accessible, run
from tests.system.committers import postgres_programs

SQLITE_WRITER = """
import sqlite3, sys
path, mode, writer, times = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
db = sqlite3.connect(path, timeout=120, isolation_level=None)
db.execute("pragma busy_timeout=120000")
assert db.execute(f"pragma journal_mode={mode}").fetchone() == (mode,)
for number in range(times):
    db.execute("begin immediate")
    value = db.execute("select value from counter").fetchone()[0]
    db.execute("update counter set value=?", (value + 1,))
    db.execute("insert into rows values(?, ?, ?)", (writer, number, "x" * (number % 500)))
    db.execute("commit")
"""
STRESS_S = full(5, 1)
PGBENCH_S = full(60, 5)


@pytest.fixture(scope="module")
def pair(cluster):
    return cluster.mount, cluster.second_mount(cluster.mount.with_name("programs2"))


def write_together(paths, mode, times):
    """Increment one SQLite row from one writer per path, and check that no update is lost."""
    with contextlib.closing(sqlite3.connect(paths[0])) as database:
        database.execute(f"pragma journal_mode={mode}")
        database.execute("create table counter(value integer)")
        database.execute("insert into counter values(0)")
        database.execute("create table rows(writer integer, number integer, text text)")
        database.commit()
    writers = [
        subprocess.Popen(
            [sys.executable, "-c", SQLITE_WRITER, path, mode, str(n), str(times)],
            stderr=subprocess.PIPE,
            text=True,
        )
        for n, path in enumerate(paths)
    ]
    try:
        output = [w.communicate(timeout=full(900, 120))[1] for w in writers]
    finally:
        for writer in writers:
            writer.kill()
            writer.wait()
    assert output == [""] * len(paths)
    for path in paths:
        with contextlib.closing(sqlite3.connect(path)) as database:
            assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
            assert database.execute("select value from counter").fetchone() == (len(paths) * times,)
            rows = database.execute("select writer, number from rows").fetchall()
        assert sorted(rows) == [(w, n) for w in range(len(paths)) for n in range(times)]


def test_sqlite_with_a_rollback_journal_from_two_mounts(pair):
    write_together([mount / "two.db" for mount in pair], "delete", full(500, 25))


def test_sqlite_with_a_write_ahead_log_from_several_processes(pair):
    write_together([pair[0] / "wal.db"] * 3, "wal", full(1000, 50))


def test_dbench(cluster):
    if not shutil.which("dbench"):
        pytest.skip("dbench is not installed")
    base = cluster.mount / "dbench"
    base.mkdir()
    args = ("dbench", "-t", full(60, 5), "-D", base, full(4, 2))
    done = run(*args, check=False, timeout=full(300, 120))
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Throughput" in done.stdout
    output = done.stdout + done.stderr
    assert not re.search(r"ERROR|failed for handle|(open|rename|unlink) .* failed", output), output


@pytest.mark.acceptance
def test_postgresql(cluster, tmp_path):
    programs = postgres_programs()
    if programs is None:
        pytest.skip("postgresql is not installed")
    user = pwd.getpwnam("postgres")
    base = cluster.mount / "postgres"
    base.mkdir()
    os.chown(base, user.pw_uid, user.pw_gid)
    os.chown(tmp_path, user.pw_uid, user.pw_gid)
    make_accessible(tmp_path, cluster.mount)

    def postgres(program, *args, timeout=300):
        environment = {**os.environ, "PGHOST": str(tmp_path), "PGPORT": "54399"}
        command = (programs / program, *args)
        return run(*command, user="postgres", env=environment, cwd="/", timeout=timeout)

    postgres("initdb", "-D", base / "data", "--data-checksums")
    options = f"-k {tmp_path} -p 54399 -h ''"
    postgres("pg_ctl", "-D", base / "data", "-w", "-l", tmp_path / "log", "-o", options, "start")
    try:
        postgres("createdb", "bench")
        postgres("pgbench", "-i", "-q", "-s", "2", "bench")
        output = postgres("pgbench", "-c", "4", "-T", PGBENCH_S, "bench", timeout=PGBENCH_S + 300)
        print(output.stdout)
        assert "number of failed transactions: 0 " in output.stdout
        sums = "select sum(abalance), (select sum(bbalance) from pgbench_branches) from {}"
        text = postgres("psql", "-At", "-c", sums.format("pgbench_accounts"), "bench").stdout
        accounts, branches = text.strip().split("|")
        assert accounts == branches
    finally:
        postgres("pg_ctl", "-D", base / "data", "-w", "-m", "fast", "stop")
    postgres("pg_checksums", "-D", base / "data", "--check")


def failing_stressors(directory):
    """Run every file system stressor; return the first error line of each that fails."""
    directory.mkdir()
    args = (
        "stress-ng",
        "--class",
        "filesystem",
        "--sequential",
        "1",
        "--timeout",
        f"{STRESS_S}s",
        "--temp-path",
        directory,
        "--verify",
        "--oomable",
    )
    done = run(*args, check=False, timeout=3600, cwd=directory)  # some files stay there
    for left in directory.glob("tmp-stress-ng-chattr-*"):  # it can leave an immutable file
        run("chattr", "-R", "-ia", left)
    failed = {}
    for line in (done.stdout + done.stderr).splitlines():
        match = re.search(r"stress-ng: fail: +\[\d+\] ([a-z-]+)[:(]", line)
        if match:
            failed.setdefault(match[1], line)
    return failed


@pytest.mark.acceptance
def test_stress_finds_no_error_that_a_local_file_system_does_not_show(cluster, tmp_path):
    if not shutil.which("stress-ng"):
        pytest.skip("stress-ng is not installed")
    local = failing_stressors(tmp_path / "stress")
    mounted = failing_stressors(cluster.mount / "stress")
    assert {name: line for name, line in mounted.items() if name not in local} == {}
