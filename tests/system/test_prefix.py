"""After a client or cluster crash, a prefix of the client's operations survives."""

import contextlib
import random
import subprocess
import sys

import pytest

from tests.system import history
from tests.system.cluster import cfs, full, keeper_pid, run, until

pytestmark = pytest.mark.acceptance

CLIENTS = full(5, 3)
ROUNDS = full(40, 1)
STEPS = 220


class Writer:
    """A separate client that runs random operation sequences and is killed during them."""

    def __init__(self, cluster, number, tmp_path):
        self.cluster = cluster
        self.name = f"writer{number}"
        self._tmp_path = tmp_path
        self.mount = cluster.mount.with_name(self.name)
        cluster.second_mount(self.mount)

    def pids(self):
        """Return the mount's keeper and daemon, which a crash of the machine ends together."""
        return [keeper_pid(self.mount), self.cluster.pid(f"client-{self.name}")]

    def mount_again(self):
        """Mount again after the daemon was killed."""
        directory = self.cluster.state / f"client-{self.name}"
        cfs("mount", "--dir", directory, self.mount)

    def begin(self, seed, *, kill_at, delay_ms, pids, made_by=None):
        """Start a process that runs seeded random file operations in a new directory.

        The directory is created through the mount `made_by`, if given.
        """
        self.seed = seed
        self.base = f"{self.name}-{seed}"
        self.log = self._tmp_path / f"{self.base}.log"
        for root in history.ROOTS:
            ((made_by or self.mount) / self.base / root).mkdir(parents=True)
        args = (
            sys.executable,
            "-m",
            "tests.system.history",
            self.mount / self.base,
            seed,
            STEPS,
            self.log,
            kill_at,
            delay_ms,
            *pids,
        )
        self._process = subprocess.Popen([str(w) for w in args], stdout=subprocess.PIPE, text=True)

    def wait(self):
        output = self._process.communicate(timeout=120)[0]
        assert self._process.returncode == 0, output
        return output

    def check(self):
        """Check that a prefix of a killed client's operations survived; return how many were lost.

        Another client reads the result.
        """
        begun, done = history.logged_counts(self.log)
        expected = history.History(self.seed, STEPS)
        tree = history.walk(self.cluster.mount / self.base)
        count, why = expected.survived(tree, begun, done)
        assert count is not None, f"seed {self.seed}, {done} of {begun} were done: {why}"
        return done - count


@pytest.fixture(scope="module")
def writers(cluster, tmp_path_factory):
    clients = [Writer(cluster, n, tmp_path_factory.mktemp("histories")) for n in range(CLIENTS)]
    yield clients
    for writer in clients:
        with contextlib.suppress(subprocess.TimeoutExpired):
            cfs("umount", writer.mount, check=False, timeout=30)
        run("umount", "-l", writer.mount, check=False)


def kill_point(rng):
    return {"kill_at": rng.randrange(1, STEPS), "delay_ms": rng.choice((0, 0, 1, 5, 20, 60))}


def begin_together(writers, seed, rng, pids):
    """Start a process that runs random file operations on each test mount.

    Only the last kills `pids`, so the others can start.
    """
    for index, writer in enumerate(writers):
        victims = pids if writer is writers[-1] else []
        writer.begin(seed + 1000 * index, **kill_point(rng), pids=victims)


def on_local_disk(base, history_, *, stop, without=-1):
    """Replay part of a test's file operations on a local file system, as a reference.

    Run them up to `stop`, skipping operation `without`.

    Return the tree.
    """
    for root in history.ROOTS:
        (base / root).mkdir(parents=True)
    for index, (call, _, arguments) in enumerate(history_.calls[:stop]):
        if index != without and call != "pause":
            try:
                history.perform(base, call, arguments)
            except OSError:
                assert without >= 0
                break
    return history.walk(base)


def test_the_checker_accepts_prefixes_and_rejects_gaps(tmp_path):
    refused = 0
    for seed in range(20):
        rng = random.Random(seed)
        generated = history.History(seed, 120)
        stop = rng.randrange(120)
        tree = on_local_disk(tmp_path / f"{seed}", generated, stop=stop)
        assert generated.survived(tree, stop, stop) == (stop, "")
        assert generated.survived(tree, 120, 0)[0] >= stop
        tree = on_local_disk(tmp_path / f"{seed}h", generated, stop=120, without=stop)
        refused += generated.survived(tree, 120, 0)[0] is None
    assert refused > 5, "most omitted operations should leave a visible gap"


@pytest.mark.parametrize("number", range(ROUNDS))
def test_a_killed_client_leaves_a_prefix(cluster, writers, number):
    rng = random.Random(number)
    for index, writer in enumerate(writers):
        writer.begin(
            1000 * index + number,
            **kill_point(rng),
            pids=writer.pids(),
            made_by=cluster.mount if index == 1 else None,
        )
    for writer in writers:
        writer.wait()
    lost = [writer.check() for writer in writers]
    print(f"round {number}: lost {lost} operations")
    for writer in writers:
        writer.mount_again()


@pytest.mark.parametrize("number", range(full(20, 1)))
def test_everything_killed_leaves_a_prefix(cluster, writers, number):
    rng = random.Random(10_000 + number)
    nodes = [n for n in cluster.nodes() if cluster.pid(n)]
    keepers = [keeper_pid(mount) for mount in (cluster.mount, *(w.mount for w in writers))]
    pids = keepers + [cluster.pid(n) for n in nodes]
    begin_together(writers, 50_000 + number, rng, pids)
    for writer in writers:
        writer.wait()
    cluster.kill_all()
    cluster.up()
    lost = [writer.check() for writer in writers]
    print(f"round {number}: lost {lost} operations")
    for writer in writers:
        writer.mount_again()
    cluster.settle()


@pytest.mark.parametrize("number", range(full(20, 1)))
def test_surviving_clients_lose_nothing_when_servers_are_killed(cluster, writers, number):
    rng = random.Random(20_000 + number)
    servers = [cluster.pid(n) for n in (*cluster.nodes("meta"), *cluster.nodes("storage"))]
    begin_together(writers, 80_000 + number, rng, servers)
    until(lambda: not any(alive(pid) for pid in servers), seconds=60, what="servers are not killed")
    cluster.up()
    output = [writer.wait() for writer in writers]
    assert output == [""] * len(writers), "no operation failed"
    for writer in writers:
        assert history.logged_counts(writer.log) == (STEPS, STEPS)
        assert writer.check() == 0
    cluster.settle()


def alive(pid):
    try:
        with open(f"/proc/{pid}/stat") as file:  # noqa: PTH123
            return file.read().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
