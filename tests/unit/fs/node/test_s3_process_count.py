"""The number of S3 processes that a gateway starts by default."""

import os

import pytest
import trio
from trio.testing import MockClock

from cfs.fs.node import s3_supervisor
from cfs.fs.node.configuration import ClientSection
from cfs.net import resources
from cfs.net.tasks import open_tasks

GIB = 1 << 30
V1 = "4:memory:/a/b\n2:cpu,cpuacct:/a/b\n0::/\n"
V2 = "0::/a/b\n"
PERIOD = {"cpu/a/b/cpu.cfs_period_us": "100000"}


@pytest.fixture
def machine(monkeypatch, tmp_path):
    def set_up(cores, memory_gib, groups=V2, files=()):
        (tmp_path / "own").write_text(groups)
        for name, text in dict(files).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")
        monkeypatch.setattr(resources, "_OWN_GROUPS", tmp_path / "own")
        monkeypatch.setattr(resources, "_CGROUPS", tmp_path)
        monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: set(range(cores)))
        monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": memory_gib, "SC_PAGE_SIZE": GIB}.get)

    return set_up


@pytest.mark.parametrize(
    ("cores", "memory_gib", "count"),
    [(1, 64, 1), (3, 64, 1), (4, 1, 1), (4, 4, 2), (4, 16, 4), (64, 10, 5), (64, 256, 8)],
)
def test_it_follows_the_cores_and_the_memory(machine, cores, memory_gib, count):
    machine(cores, memory_gib)
    assert s3_supervisor.default_count(ClientSection()) == count <= s3_supervisor.DEFAULT_COUNT_MAX


def test_large_caches_leave_room_for_fewer_processes(machine):
    machine(16, 32)
    assert s3_supervisor.default_count(ClientSection(cache_bytes=GIB)) == 3


@pytest.mark.parametrize(
    ("groups", "files", "count"),
    [
        (V2, {"a/b/cpu.max": "max 100000", "a/b/memory.max": "max"}, 8),
        (V2, {"a/b/cpu.max": "550000 100000"}, 5),
        (V2, {"a/b/cpu.max": "max 100000", "a/cpu.max": "200000 100000"}, 1),
        (V2, {"cpu.max": "50000 100000"}, 1),
        (V2, {"a/memory.max": 5 * GIB}, 2),
        (V2, {"a/b/memory.high": GIB}, 1),
        (V2, {"other/cpu.max": "100000 100000"}, 8),
        (V1, {"cpu/a/b/cpu.cfs_quota_us": -1, **PERIOD}, 8),
        (V1, {"cpu/a/b/cpu.cfs_quota_us": 400000, **PERIOD}, 4),
        (V1, {"memory/memory.limit_in_bytes": 5 * GIB}, 2),
    ],
)
def test_it_keeps_to_the_limits_of_the_control_groups(machine, groups, files, count):
    machine(64, 256, groups, files)
    assert s3_supervisor.default_count(ClientSection()) == count


def test_the_processes_start_only_once_they_are_due(monkeypatch):
    started, due = [], []

    async def keep_restarting(_run, name, *_):
        started.append(name)

    async def main():
        stopped = trio.Event()
        async with open_tasks() as tasks:
            supervisor = s3_supervisor.S3Supervisor(3, [], [], lambda: bool(due))
            tasks.start_soon(supervisor.run, stopped, None)
            await trio.sleep(60)
            assert (started, supervisor.pass_on(None)) == ([], False)
            due.append(True)
            await trio.sleep(60)
            stopped.set()

    monkeypatch.setattr(s3_supervisor, "keep_restarting", keep_restarting)
    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert sorted(started) == ["S3 process 2", "S3 process 3"]
