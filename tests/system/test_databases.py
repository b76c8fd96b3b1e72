"""SQLite, LMDB and PostgreSQL keep every commit while they and their mounts stall and die.

`CFS_DATABASE_MINUTES` sets the duration, and `CFS_DATABASE_SEED` varies the faults. Databases with
a rollback journal are written from both mounts. The others share memory between their processes,
so they run on one mount while the other reads their files, as a backup would.
"""

import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.system import committers
from tests.system.cluster import cfs, full, make_accessible, paused, run, until

GROUPS = 16
OPTIONS = ("--storage", 1)
MINUTES = float(os.environ.get("CFS_DATABASE_MINUTES", full(20, 2)))
SEED = int(os.environ.get("CFS_DATABASE_SEED", "1"))
PAUSE_S = 0.5
"""A writer sleeps up to this long in each transaction, and after it."""
LOCK_GRACE_S = 10
STALLS_S = (1, 4, 7, 7, 14, 14, 30)
"""Some stalls are shorter than a lease, some outlast it, and some outlast the locks."""
WATCHDOG_S = 60
"""An LMDB writer that waits for the mutex when its locks are lost is never woken."""
POSTGRES = {
    "listen_addresses": "",
    "shared_buffers": "1MB",
    "checkpoint_timeout": "30s",
    "max_wal_size": "32MB",
    "min_wal_size": "32MB",
}


class Service:
    """A program that is started again, with a new name, whenever it has exited."""

    def __init__(self, name, command, directory, **options):
        self.name, self._command, self._options = name, command, options
        self.output, self.errors = directory / f"{name}.out", directory / f"{name}.err"
        self.starts, self.process = 0, None

    def keep_running(self):
        if self.process is None or self.process.poll() is not None:
            self.stop()
            self.starts, self._started_at = self.starts + 1, time.time()
            with self.output.open("ab") as output, self.errors.open("ab") as errors:
                self.process = subprocess.Popen(
                    list(map(str, self._command(f"{self.name}-{self.starts}"))),
                    stdout=output,
                    stderr=errors,
                    start_new_session=True,
                    **self._options,
                )

    def send(self, number):
        """Send a signal to the program and its children."""
        if self.process is not None and self.process.returncode is None:
            children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
            for pid in (self.process.pid, *map(int, children.read_text().split())):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def stop(self):
        if self.process is not None:
            self.send(signal.SIGKILL)
            self.process.wait(120)

    def idle_s(self):
        """Return the time since the program started or last printed."""
        return time.time() - max(self._started_at, self.output.stat().st_mtime)

    def committed(self):
        return self.output.read_text().split()


class Site:
    """Two mounts with their databases, writers and a reader."""

    def __init__(self, cluster, mounts, scratch):
        self.cluster, self.mounts, self.scratch = cluster, mounts, scratch
        self.writers, self.others, self.places = {}, [], {}
        self.faults = Counter()
        self.calm = threading.Event()
        self._starting = threading.Lock()

    def add(self, kind, places):
        """Create a database, and a writer for each of its paths."""
        committers.create(kind, places[0])
        self.places[kind] = places[-1]
        self.writers[kind] = [
            Service(
                f"{kind}-{number}",
                lambda name, place=place: (
                    *(sys.executable, "-m", "tests.system.committers"),
                    *(kind, place, name, PAUSE_S),
                ),
                self.scratch,
                cwd=Path(__file__).parents[2],
            )
            for number, place in enumerate(places)
        ]

    def add_postgres(self, programs):
        data, sockets = self.mounts[0] / "postgres", self.scratch / "sockets"
        for directory in (data, sockets):
            directory.mkdir()
            shutil.chown(directory, "postgres", "postgres")
        make_accessible(self.scratch, self.mounts[0])
        options = {"user": "postgres", "cwd": "/"}
        run(programs / "initdb", "-D", data, "-k", "--wal-segsize=4", timeout=900, **options)
        settings = [f"--{name}={value}" for name, value in POSTGRES.items()]
        command = (programs / "postgres", "-D", data, "-k", sockets, *settings)
        self.others.append(Service("server", lambda _name: command, self.scratch, **options))
        self.await_postgres()
        self.add("postgres", [sockets, sockets])

    def await_postgres(self):
        def is_ready():
            self.others[0].keep_running()
            return not run("pg_isready", "-h", self.scratch / "sockets", check=False).returncode

        until(is_ready, seconds=300, what=self.others[0].errors.read_text)

    def add_reader(self):
        """Read recently changed files from the second mount, which takes their leases away."""
        script = 'while sleep 4; do find "$0" -type f -mmin -1 -exec head -c 1 {} +; done'
        command = ("sh", "-c", f"exec >/dev/null; {script}", self.mounts[1])
        self.others.append(Service("reader", lambda _name: command, self.scratch))

    def services(self):
        return [*self.others, *(w for writers in self.writers.values() for w in writers)]

    def supervise(self):
        while not self.calm.wait(2):
            with self._starting:
                for service in self.services():
                    service.keep_running()
                for writer in self.writers.get("lmdb", ()):
                    if writer.idle_s() > WATCHDOG_S:
                        writer.stop()

    def daemon(self, mount):
        return self.cluster.pid(f"client-{mount.name}")

    def stall_mount(self, rng):
        with paused(self.daemon(rng.choice(self.mounts))):
            time.sleep(rng.choice(STALLS_S))

    def stall_mount_and_leader(self, rng):
        """Pause a shard leader until it is replaced, in the middle of a mount's stall."""
        leads = self.cluster.leads()
        with paused(self.daemon(rng.choice(self.mounts))):
            time.sleep(rng.uniform(0, 6))
            with paused(self.cluster.pid(max(leads, key=leads.get))):
                time.sleep(4)
            time.sleep(rng.uniform(0, 6))

    def kill_mount(self, rng):
        mount = rng.choice(self.mounts)
        pid = self.daemon(mount)
        os.kill(pid, signal.SIGSTOP)
        time.sleep(rng.choice((0, 0, 5, 14)))
        os.kill(pid, signal.SIGKILL)
        until(lambda: self.daemon(mount) not in {None, pid}, seconds=120, what="a new daemon")
        os.statvfs(mount)

    def stall_program(self, rng):
        service = rng.choice(self.services())
        with self._starting:
            service.send(signal.SIGSTOP)
            time.sleep(rng.uniform(0, 5))
            service.send(signal.SIGCONT)

    def kill_program(self, rng):
        with self._starting:
            rng.choice(self.services()).send(signal.SIGKILL)

    def inject_faults(self, rng, seconds):
        faults = [self.stall_mount, self.kill_mount, self.kill_program] * 2
        faults += [self.stall_mount_and_leader, self.stall_program]
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for fault in rng.sample(faults, len(faults)):
                if time.monotonic() < end:
                    time.sleep(rng.uniform(2, 8))
                    print(time.strftime("%T"), fault.__name__, flush=True)
                    fault(rng)
                    self.faults[fault.__name__] += 1

    def await_progress(self):
        """Wait until every writer has committed again."""
        writers = [w for writers in self.writers.values() for w in writers]
        before = {w: len(w.committed()) if w.starts else 0 for w in writers}

        def stuck():
            return [w for w in writers if not w.starts or len(w.committed()) <= before[w]]

        until(
            lambda: not stuck(),
            seconds=180,
            what=lambda: str({w.name: w.errors.read_text()[-300:] for w in stuck()}),
        )

    def check_commits(self):
        """Stop all programs, mount again, and require every commit that a writer has printed."""
        for service in self.services():
            service.stop()
        for mount in self.mounts:  # so that only what the cluster has stored is checked
            cfs("umount", "--force", mount, check=False)
            self.cluster.second_mount(mount)
        self.await_postgres()
        print(dict(self.faults))
        for kind, writers in self.writers.items():
            rows, counter = committers.contents(kind, self.places[kind])
            committed = [key for writer in writers for key in writer.committed()]
            print(f"{kind}: {len(committed)} commits, {sum(w.starts for w in writers)} starts")
            assert not [key for key in committed if key not in rows], kind
            assert not [key for key, body in rows.items() if body != committers.body(key)], kind
            assert counter == len(rows), kind


@pytest.fixture
def site(cluster, tmp_path):
    cfs("admin", "set", "lock_grace_s", LOCK_GRACE_S, "--dir", cluster.state / "admin")
    with cluster.mounted(tmp_path / "one") as one, cluster.mounted(tmp_path / "two") as two:
        site = Site(cluster, (one, two), tmp_path)
        try:
            yield site
        finally:
            for service in site.services():
                service.stop()


@pytest.mark.acceptance
def test_no_committed_transaction_is_lost(site):
    programs = committers.postgres_programs()
    if programs is None:
        pytest.skip("needs postgresql")
    one, two = site.mounts
    site.add_postgres(programs)
    for kind in (*committers.SQLITE_MODES, "lmdb"):
        (one / kind).mkdir()
        mounts = (one, one) if kind in {"sqlite-wal", "lmdb"} else (one, two)
        site.add(kind, [mount / kind / "db" for mount in mounts])
    cfs("sync", one)
    site.add_reader()
    supervisor = threading.Thread(target=site.supervise)
    supervisor.start()
    try:
        site.await_progress()
        site.inject_faults(random.Random(SEED), 60 * MINUTES)
        site.await_progress()
    finally:
        site.calm.set()
        supervisor.join()
    site.check_commits()
