"""The local snapshots that a secondary takes before missing data becomes visible."""

from types import SimpleNamespace
from unittest.mock import Mock

import trio

from cfs.core import levels
from cfs.fs.root.sites import missing


def test_beyond_the_limit_the_oldest_snapshots_stay_and_the_log_says_so(monkeypatch):
    kept, log, replica = [], Mock(), Mock()
    replica.require().level = levels.newest()
    monkeypatch.setattr(missing, "SNAPSHOTS_MAX", 2)
    monkeypatch.setattr(missing, "LOG", log)
    monkeypatch.setattr(missing.snapshots, "ready", lambda *_, **__: kept)

    async def take(name, *, schedule, **_options):
        kept.append(SimpleNamespace(name=name, schedule=schedule))

    snapshots = SimpleNamespace(take=take)
    data = missing.MissingData(
        replica=replica, locator=None, refetcher=None, snapshots=snapshots, observed=None
    )
    for moment in (1, 2, 2, 3):
        trio.run(data.keep_previous, SimpleNamespace(moment=moment))
    assert [each.name for each in kept] == ["before-missing-data-1", "before-missing-data-2"]
    log.warning.assert_called_once_with(
        "recovery_point_not_kept", snapshot="before-missing-data-3", limit=2
    )
