"""A soak test fails for growth, an idle feature, an incomplete recovery and an unexcused error."""

import math
import threading
from types import SimpleNamespace

import pytest

from tests.soak.faults import Recovery
from tests.soak.lanes import Lane, Lanes, WrongResult
from tests.soak.latency import Latencies
from tests.soak.results import Sample, Soak
from tests.soak.verdict import LIMITS, RETAINED_S, ROLES, failures, unjudged

MIB = 1 << 20


def life(*, seconds=7200, memory=lambda _: 0, descriptors=lambda _: 0):
    """Return the samples of a process, which gains `memory(at)` MiB and `descriptors(at)`."""
    return [
        Sample(at, 1, int((80 + memory(at)) * MIB), 20 + descriptors(at), threads=9)
        for at in range(0, seconds, 20)
    ]


def level_processes():
    return {f"a {role}": life() for role in ROLES}


@pytest.mark.parametrize(
    ("usage", "is_leak"),
    [
        ({"memory": lambda at: min(at, 170)}, False),
        ({"memory": lambda at: at % 700 / 20}, False),
        ({"memory": lambda at: 10 * (at > 4000)}, False),
        ({"memory": lambda at: 40 * (at > 4000)}, True),
        ({"memory": lambda at: at / 1000}, True),
        ({"descriptors": lambda at: at // 1000}, True),
        ({"seconds": 600, "descriptors": lambda at: at // 10}, True),
    ],
)
def test_usage_must_level_off_once_the_caches_are_full(usage, is_leak):
    soak = Soak(Latencies(10.0), samples=level_processes() | {"d mount": life(**usage)})
    assert [f.partition(":")[0] for f in failures(soak)] == ["d mount"] * is_leak


@pytest.mark.parametrize(
    ("process", "usage", "is_leak"),
    [
        ("b storage", {"seconds": 1200, "memory": lambda at: at / 60}, False),
        ("b storage", {"seconds": 1200, "memory": lambda at: at / 20}, True),
        ("b storage", {"seconds": 1200, "descriptors": lambda at: at // 100}, True),
        ("b storage", {"memory": lambda at: at / 1000}, True),
        ("b meta", {"seconds": 1200, "memory": lambda at: at / 60}, True),
    ],
)
def test_only_the_memory_of_a_young_storage_node_may_rise_steadily(process, usage, is_leak):
    soak = Soak(Latencies(10.0), samples=level_processes() | {process: life(**usage)})
    assert [f.partition(":")[0] for f in failures(soak)] == [process] * is_leak


def test_short_lives_are_reported_and_cannot_stand_for_a_role():
    brief = {"b meta": life(seconds=300), "a gateway": life(seconds=300)}
    soak = Soak(Latencies(10.0), samples=level_processes() | brief)
    assert unjudged(soak.samples) == ["a gateway", "b meta"]
    assert failures(soak) == ["gateway: no process lived long enough to be judged"]


def test_growing_directories_and_idle_features_fail_a_run():
    sizes = {
        "a data": lambda at: at * MIB // 50,
        "b data": lambda at: min(at, RETAINED_S) * MIB,
        "c data": lambda at: at % 300 * MIB,
        "a meta/wal": lambda at: at * MIB // 50,
        "b meta/wal": lambda _: LIMITS["wal"] + 1,
        "d client/cache": lambda at: at * MIB // 120,
    }
    disks = {name: [(at, size(at)) for at in range(0, 7200, 20)] for name, size in sizes.items()}
    soak = Soak(Latencies(10.0), disks=disks, samples=level_processes())
    soak.acted.update({"git": 3, "trash expired": 0})
    assert [f.partition(":")[0] for f in failures(soak)] == [
        "a data",
        "b meta/wal",
        "trash expired",
    ]


def status(*, now_ms=2000, applied=(9, 9, 9), health="ok", gateway="up", server="f"):
    groups = [[{"group": 0, "committed": index, "applied": index}] for index in applied]
    return {
        "nodes": [
            {"name": name, "state": "in", "heartbeat": {"now_ms": now_ms, "groups": replicas}}
            for name, replicas in zip("abc", groups, strict=False)
        ],
        "health": health,
        "problems": [],
        "gateways": [{"name": "f", "state": "up"}, {"name": "g", "state": gateway}],
        "service_addresses": [
            {"address": "192.0.2.100", "gateway": server},
            {"address": "192.0.2.101", "gateway": "g"},
        ],
    }


@pytest.mark.parametrize(
    "unwell",
    [
        {"now_ms": 999},
        {"applied": (9, 8, 9)},
        {"applied": (9, 9)},
        {"health": "degraded"},
        {"gateway": "down"},
        {"server": ""},
        {"server": "g"},
    ],
)
def test_recovery_waits_for_every_part(unwell):
    recovery = Recovery(since_ms=1000)
    assert recovery.obstacles(status(**unwell))
    assert recovery.obstacles(status(applied=(12, 12, 12))) == []


@pytest.mark.parametrize(
    ("remote", "in_fault", "mount_killed", "error", "excused"),
    [
        (True, True, False, OSError, True),
        (True, True, True, WrongResult, False),
        (True, False, False, OSError, False),
        (False, True, False, OSError, False),
        (False, True, True, OSError, True),
    ],
)
def test_only_a_fault_that_explains_an_error_excuses_it(
    remote, in_fault, mount_killed, error, excused
):
    client = SimpleNamespace(life="e.1", ready=threading.Event())
    client.ready.set()
    soak = Soak(Latencies(10.0), disturbed_until=math.inf if in_fault else -1.0)

    def step():
        client.life = "e.2" if mount_killed else "e.1"
        raise error

    lane = Lane([step], 1.0, remote=remote)
    Lanes(soak, SimpleNamespace(clients=[client]), [lane], 1.0).perform(lane, step)
    assert (soak.errors.total(), len(soak.violations)) == ((1, 0) if excused else (0, 1))
    assert soak.acted == {"step": 0}
