"""Process memory stays bounded after real work, and does not grow with more work."""

import random
import time

import pytest

from tests.system.cluster import FULL, full, until
from tests.system.nodes import pack_soon

pytestmark = pytest.mark.acceptance

SERVER_BYTES = 200 << 20
CLIENT_BYTES = 350 << 20
GROWTH_BYTES = full(32 << 20, 24 << 20)
CLIENT_GROWTH_BYTES = full(32 << 20, 96 << 20)
"""Client memory growth allowed per workload round.

In CI its caches still fill: 153, 204, 222, 216, 236 MiB.
"""
ROUND_BYTES = full(1 << 30, 64 << 20)
ROUND_FILES = full(20_000, 1_000)
BLOCK_BYTES = 4 << 20


def work(root, *, seed):
    """Run one round of the memory test: write and read one large file and many small ones."""
    rng = random.Random(seed)
    root.mkdir()
    with (root / "large").open("wb") as file:
        for _ in range(ROUND_BYTES // BLOCK_BYTES):
            file.write(rng.randbytes(BLOCK_BYTES))
    for number in range(ROUND_FILES):
        folder = root / f"d{number // 500}"
        if number % 500 == 0:
            folder.mkdir()
        (folder / f"f{number}").write_bytes(rng.randbytes(rng.randrange(8000)))
    with (root / "large").open("rb") as file:
        while file.read(BLOCK_BYTES):
            pass
    read = sum(len(path.read_bytes()) for path in root.rglob("f*"))
    assert read > 3000 * ROUND_FILES


def growth(name):
    """Return how many bytes a process's memory may grow when the test workload is repeated."""
    return CLIENT_GROWTH_BYTES if name == "client" else GROWTH_BYTES


def measure(cluster, before):
    """Return each process's lowest anonymous memory once small files have moved to segments.

    It is measured over a period of time.

    The last packed files are flushed to the store, and their memory released, a few seconds later.
    """
    timeout_s = full(600, 120)
    until(lambda: not cluster.status()["bytes"]["inline"], seconds=timeout_s, what="all is packed")
    least: dict[str, int] = {}
    for _ in range(full(30, 20)):
        for name in cluster.nodes():
            if name != "admin":
                least[name] = min(least.get(name, 1 << 60), cluster.rss_anon(name))
        if not FULL and all(used - before.get(n, 1 << 60) < growth(n) for n, used in least.items()):
            break
        time.sleep(1)
    return least


@pytest.fixture(scope="module")
def rounds(cluster):
    """The memory use of the cluster's processes after each repetition of a test workload."""
    pack_soon(cluster)
    usage = []
    for number in range(full(3, 2)):
        work(cluster.mount / f"round-{number}", seed=number)
        usage.append(measure(cluster, usage[-1] if usage else {}))
    return usage


def test_memory_is_bounded(rounds):
    for usage in rounds:
        assert len(usage) == 7
        for name, used in usage.items():
            bound = CLIENT_BYTES if name == "client" else SERVER_BYTES
            assert used < bound, f"{name} has {used >> 20} MiB; all: {megabytes(usage)}"


def test_memory_does_not_grow_with_the_data_written(rounds):
    before, after = rounds[-2:]
    grown = {name: after[name] - before[name] for name in before}
    summary = [megabytes(usage) for usage in rounds]
    assert all(more < growth(name) for name, more in grown.items()), summary
    if FULL:
        assert sum(grown.values()) < 2 * GROWTH_BYTES, summary


def test_the_status_reports_process_memory(cluster, rounds):
    for node in cluster.status()["nodes"]:
        reported = node["heartbeat"]["rss_anon"]
        assert abs(reported - cluster.rss_anon(node["name"])) < 32 << 20
    assert rounds


def megabytes(usage):
    return {name: used >> 20 for name, used in usage.items()}
