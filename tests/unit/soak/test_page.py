"""The soak report highlights leaks and slowdowns, and nothing else."""

import re

from tests.soak.latency import Latencies
from tests.soak.page import page
from tests.soak.results import Sample, Soak
from tests.soak.verdict import growths, latency_trends

MIB = 1 << 20


def life(pid, *, start, memory):
    """Return memory samples of a process, ten seconds apart; sample n has `memory(n)` MiB."""
    return [
        Sample(at=start + 10 * n, pid=pid, memory=memory(n) * MIB, descriptors=20, threads=9)
        for n in range(50)
    ]


def soaked():
    latencies = Latencies(10.0)
    for second in range(100):
        latencies.add("steady", second, 0.004)
        latencies.add("slower", second, 0.004 * (1 + second // 10))
    return Soak(
        latencies,
        seconds=100.0,
        samples={
            "a meta": life(7, start=0, memory=lambda n: 50 + 2 * n),
            "b meta": life(8, start=0, memory=lambda n: 50 + n % 9)
            + life(9, start=500, memory=lambda n: 90 - n % 9),  # another process, not growth
            "c mount": life(10, start=0, memory=lambda n: 50 + 5 * min(n, 18)),  # its caches fill
        },
        fault_spans=[(10.0, 12.0, "links <down>")],
    )


def test_a_leak_and_a_slowdown_stand_out():
    soak = soaked()
    assert [(g.process, g.metric) for g in growths(soak.samples) if g.too_much] == [
        ("a meta", "memory")
    ]
    assert [p.kind for p in latency_trends(soak.latencies, soak.seconds) if p.too_slow] == [
        "slower"
    ]
    text = page(soak)
    assert len(re.findall("<tr class=bad", text)) == 2
    assert "links &lt;down&gt;" in text


def test_percentiles_are_within_a_step():
    latencies = Latencies(10.0)
    for number in range(1, 1001):
        latencies.add("some", 0.0, number / 1000)
    for share in (0.5, 0.99):
        quantile = latencies.between("some", 0, 10, share)
        assert share <= quantile < share * 1.1
