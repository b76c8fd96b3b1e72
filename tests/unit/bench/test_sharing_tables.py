"""The tables of the sharing benchmark."""

from dataclasses import asdict

from bench import sharing_tables
from cfs.fs.readiness.sharing import Cost, Result, Share


def record(system, rate=0.0, share=1.0, **fields):
    shares = (Share(mount=0, operations=1, share=share, p50_ms=1, slowest_ms=10 / share),)
    result = Result(name="locked_counter", operations_per_s=rate, participants=shares, **fields)
    return {"system": system, "mounts": 2, **asdict(result)}


def test_rates_are_medians_and_one_wrong_result_replaces_the_rate():
    records = [
        *(record("CFS", rate) for rate in (100, 900, 200)),
        record("lossy", 500),
        record("lossy", outcome="wrong result", error="the counter is 1 after 2 increments"),
        record("fast", 400),
    ]
    text = sharing_tables.report(records)
    assert "| locked_counter (/s) | 200 | wrong result | - | 400 | 0.50 |" in text
    assert "lossy, `locked_counter`: wrong result: the counter is 1 after 2 increments." in text


def test_fairness_is_that_of_the_worst_round():
    cost = Cost(rpcs=3, recalls=1, commits=None, rpcs_by_method={})
    records = [record("CFS", 50, share, cost=cost) for share in (1.0, 0.25, 1.0)]
    row = "| locked_counter (/s) | 50.0 | 0.25 | 40.0 | 3.00 | 1.00 | - |"
    assert row in sharing_tables.details_table(records)
