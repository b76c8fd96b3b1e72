"""The replication state in `cfs status` and the metrics."""

from __future__ import annotations

import pytest

from cfs.core.api.site import Site
from cfs.core.kv import MemoryStore
from cfs.core.root import records
from cfs.core.root.replication import SetReplication, set_replication
from cfs.core.root.sites import SITE_KEY, SiteRecord, SiteRole
from cfs.fs.metrics import sites as site_metrics
from cfs.fs.metrics.page import Page
from cfs.fs.root.cluster.health import kinds, replication_lag
from cfs.fs.root.cluster.health.replication_lag import Observed

MINUTE_MS = 60_000
PERIOD_S = 60.0
FRESH = {"moment": 7, "moment_ms": 89 * MINUTE_MS}


def assess(observed=None, controls=None, **fields):
    """Return the replication status computed for a test site, by default a secondary.

    The site is b and its peer is a; `role` overrides its role.
    """
    kv = MemoryStore()
    kv.put(SITE_KEY, records.encode(SiteRecord(peer="a", **{"role": SiteRole.FOLLOWS, **fields})))
    set_replication(kv, controls or SetReplication())
    return replication_lag.assess(kv, "b", 90 * MINUTE_MS, observed or Observed())


def peer(**report):
    return Observed(peer=Site(name="a", role="", term=1, **report))


def messages(**fields):
    state = assess(Observed(trouble="a does not answer"), **fields)
    return [str(p) for p in replication_lag.notes(state, PERIOD_S)]


def test_a_site_is_late_after_some_periods():
    assert messages(moment=7, moment_ms=86 * MINUTE_MS) == []
    (late,) = messages(moment=7, moment_ms=30 * MINUTE_MS)
    assert "replication to b stalled 1 h ago" in late


def test_a_failing_initial_sync_reports_its_error():
    assert messages() == ["the initial sync from a is incomplete: a does not answer"]
    assert replication_lag.notes(assess(), PERIOD_S) == ()


def test_a_diverged_site_is_not_reported_as_stalled():
    assert messages(role=SiteRole.ASIDE) == []


@pytest.mark.parametrize(
    ("fields", "start"),
    [
        ({"role": SiteRole.ASIDE}, "a took over from b"),
        ({"role": SiteRole.WRITES, "common": 3}, "b took over from a"),
    ],
)
def test_both_sites_report_unmerged_changes(fields, start):
    state = assess(**fields, **FRESH)
    (problem,) = replication_lag.troubles(state)
    assert problem.kind == kinds.FAILBACK_DUE
    assert problem.startswith(start)
    assert "cfs failback" in problem
    assert "cfs failback" in replication_lag.summarise(state)
    assert replication_lag.troubles(assess(role=SiteRole.WRITES, **FRESH)) == ()


def test_both_sites_name_the_full_secondary_and_do_not_blame_the_link():
    for state, full in (
        (assess(Observed(full=True), moment=7), "b"),
        (assess(peer(full=True), role=SiteRole.WRITES, moment=7), "a"),
    ):
        (problem,) = replication_lag.troubles(state)
        assert problem.kind == kinds.SITE_FULL
        assert problem.startswith(f"{full} is full")
        assert replication_lag.notes(state, PERIOD_S) == ()


def test_eviction_is_reported_until_the_next_recovery_point():
    evicted = SetReplication(evicted_moment=7)
    (problem,) = replication_lag.troubles(assess(controls=evicted, moment=7))
    assert "cannot be read here" in problem
    assert replication_lag.troubles(assess(controls=evicted, moment=8)) == ()


def test_a_pause_names_the_site_that_can_resume_and_ends_with_a_failover():
    paused = SetReplication(paused_term=1)
    (note,) = replication_lag.notes(assess(controls=paused, moment=7), PERIOD_S)
    assert (note.kind, note[-4:]) == (kinds.SITE_PAUSED, "at b")
    assert assess(peer(paused=True), **FRESH).paused_at == ("a",)
    assert assess(controls=paused, term=2, **FRESH).paused_at == ()


@pytest.mark.parametrize(("own", "other", "limit"), [(0, 0, 0), (5, 0, 5), (0, 5, 5), (9, 5, 5)])
def test_the_lower_rate_limit_applies(own, other, limit):
    assert assess(peer(rate=other), SetReplication(rate=own)).rate == limit


def test_the_lag_is_a_metric_from_the_first_recovery_point_on():
    def text(**fields):
        page = Page()
        site_metrics.show(page, assess(**fields), 12)
        return page.text()

    assert "\ncfs_site_lag_seconds 60.0\n" in text(**FRESH)
    assert "cfs_site_lag_seconds" not in text()
    assert 'cfs_site_role{role="follows"} 1' in text()


@pytest.mark.parametrize(
    ("role", "peer_period_s", "is_late"),
    [
        (SiteRole.WRITES, 3600, False),
        (SiteRole.WRITES, 600, True),
        (SiteRole.WRITES, 0, True),
        (SiteRole.FOLLOWS, 3600, True),
    ],
)
def test_the_period_of_the_secondary_decides_what_is_late(role, peer_period_s, is_late) -> None:
    state = assess(Observed(peer_period_s=peer_period_s), role=role, moment=7, moment_ms=1)
    assert bool(replication_lag.notes(state, PERIOD_S)) == is_late
