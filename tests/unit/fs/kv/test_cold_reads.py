"""The cold state of a process, in which threads make each read first."""

import contextlib
import itertools
import math

import pytest

from cfs.fs.kv import prefetch


def test_cached_reads_end_the_cold_state_and_a_fault_restarts_their_count(monkeypatch):
    monkeypatch.setattr(prefetch, "_cold_until", math.inf)
    monkeypatch.setattr(prefetch, "WARM_READS", 8)
    monkeypatch.setattr(prefetch, "COLD_S", math.inf)
    monkeypatch.setattr(prefetch, "TIMEOUT_S", 60)
    monkeypatch.setattr(prefetch, "RUN_S", math.inf)
    monkeypatch.setattr(prefetch, "thread_faults", lambda: 0)
    with contextlib.closing(prefetch.Prefetcher(is_used=True)) as prefetcher:

        def reads_while_cold(most):
            for count in range(most):
                if not prefetch.is_cold():
                    return count
                prefetch.Restartable().run(prefetcher.before, int, count)
            return most

        assert reads_while_cold(7) == 7
        with monkeypatch.context() as slow:
            slow.setattr(prefetch, "thread_faults", lambda: 1)
            slow.setattr(prefetch, "_thread", prefetch._Thread())
            prefetcher.after(0.0)
        assert 8 <= reads_while_cold(1000) < 1000


@pytest.mark.parametrize(
    ("faults", "run_delays_ms", "cold"),
    [
        pytest.param(1, (10, 20), [False, False], id="fast disk, busy CPU"),
        pytest.param(1, (4, 8), [True, True], id="slow disk, busy CPU"),
        pytest.param(1, (900, 900), [False, True], id="slow disk, earlier waits"),
        pytest.param(50, (0, 0), [False, False], id="fast disk, rare slow faults"),
        pytest.param(1, (None,), [True], id="no statistics"),
    ],
)
def test_only_a_slow_disk_makes_a_process_cold(monkeypatch, tmp_path, faults, run_delays_ms, cold):
    monkeypatch.setattr(prefetch, "_cold_until", 0.0)
    monkeypatch.setattr(prefetch, "_thread", prefetch._Thread())
    monkeypatch.setattr(prefetch, "_SCHEDSTAT", statistics := tmp_path / "schedstat")
    monkeypatch.setattr(prefetch, "thread_faults", itertools.count(faults, faults).__next__)
    monkeypatch.setattr(prefetch, "monotonic", lambda: 0.01)
    with contextlib.closing(prefetch.Prefetcher(is_used=True)) as prefetcher:
        for delay_ms, is_cold in zip(run_delays_ms, cold, strict=True):
            if delay_ms is not None:
                statistics.write_text(f"1 {delay_ms * 10**6} 1\n")
            prefetcher.after(0.0)
            assert prefetch.is_cold() == is_cold
