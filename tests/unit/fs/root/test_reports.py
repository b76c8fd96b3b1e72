"""The cost model, the forecast, the stored formats and the webhook."""

import json
import ssl
import subprocess
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
import trio
from trio.testing import MockClock

from cfs.core import levels
from cfs.core.api.cluster import Profile, StorageClass
from cfs.core.api.reports import Budget, Consumer, Prices, Sample
from cfs.core.errors import Malformed, Refused
from cfs.core.levels import Newer
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.reports import files, forecast, pricing, stored
from cfs.fs.root.reports.alerting import Alerter
from cfs.fs.root.reports.declarations import PROBLEM_KINDS
from cfs.fs.root.reports.forecast import DAY_MS, HOUR_MS
from cfs.fs.root.reports.pricing import TB
from cfs.fs.root.reports.space import Space
from cfs.fs.root.runtime.problems import Problem
from cfs.net.http import webhook
from tests.receiver import receiving

SPACE = Space(
    capacity=100 * TB, free=70 * TB, used=30 * TB, bucket=20 * TB, compressed=40 * TB,
    deduplicated=60 * TB,
)  # fmt: skip


class Memory:
    def __init__(self, value):
        self.value = value

    def get(self):
        return self.value

    async def update(self, change):
        self.value = change(self.value)


def leader():
    replica = Mock(leads=True, now_ms=lambda: int(trio.current_time() * 1000))
    replica.is_time_in_doubt.return_value = False
    replica.cluster.return_value = SimpleNamespace(name="home", created_ms=0)
    replica.require.return_value.level = levels.newest()
    return replica


def simulate(story):
    trio.run(story, clock=MockClock(autojump_threshold=0))


def test_the_cost_example_of_the_manual():
    prices = Prices(disk_tb_month=10, bucket_tb_month=5, fixed_month=500)
    sparse = Consumer(name="/", used=100 * TB, size=900 * TB)
    report = pricing.summarise(prices, SPACE, sparse, 0)
    assert [row.per_month for row in report.components] == [300, 700, 100, 500]
    assert (report.per_month, report.per_tb_month, report.data_per_tb_month) == (1600, 16, 4)
    assert report.per_day * 365 == pytest.approx(1600 * 12)
    assert [row.per_month for row in report.savings] == [400, 200]
    assert not report.warnings


def test_a_cost_without_files_or_without_a_bucket_price():
    report = pricing.summarise(Prices(disk_tb_month=10), SPACE, Consumer(name="/"), 0)
    assert (report.per_month, report.per_tb_month) == (1000, None)
    assert "bucket_tb_month" in report.warnings[0]


@pytest.mark.parametrize(
    "fields", [{"name": "a"}, {"name": "b\n"}, {"name": "b", "directory": "x"}]
)
def test_invalid_budgets_are_refused(fields):
    budgets = Budget(name="a", month=1), Budget(month=1, **fields)
    with pytest.raises(Malformed, match="budget"):
        pricing.check(Prices(disk_tb_month=1, budget=budgets))


@pytest.mark.parametrize(
    ("used", "state", "days_left"),
    [
        ([0], "insufficient_history", None),
        (range(24), "insufficient_history", None),
        (range(25), "growing", 10),
        ([0] * 99 + [500] * 49, "stable", None),  # the import is outside the window
        (range(99, 0, -1), "stable", None),
    ],
)
def test_forecasts(used, state, days_left):
    *past, now = (Sample(at_ms=h * HOUR_MS, used=u * TB, free=240 * TB) for h, u in enumerate(used))
    report = forecast.extrapolate(past, now, 2 * DAY_MS)
    assert (report.state, report.days_left) == (state, days_left)


def test_history_is_hourly_and_bounded_and_skips_incomplete_totals(monkeypatch):
    monkeypatch.setattr(forecast, "SAMPLES_MAX", 30)
    monkeypatch.setattr(forecast, "POLL_S", 900)
    history = Memory(stored.History(samples=(Sample(at_ms=999 * DAY_MS, used=0, free=0),)))

    def space():
        hour = int(trio.current_time() / 3600)
        return Space(capacity=100, used=hour, free=100 - hour, missing=("s",) * (hour == 35))

    forecaster = forecast.Forecaster(leader(), history, space, None)

    async def story():
        with trio.move_on_after(40.1 * 3600):
            await forecaster.run()

    simulate(story)
    assert [s.used for s in history.value.samples] == [h for h in range(10, 41) if h != 35]
    assert "full in 2.5 days" in next(forecaster.problems())


def test_the_index_does_not_call_older_nodes():
    node = Mock(role="meta", state="in", heartbeat=Mock(newest=4))
    files.require_support([node])
    for node.heartbeat in (Mock(newest=3), None):
        with pytest.raises(Refused):
            files.require_support([node])


def test_the_stored_formats_are_unchanged():
    prices = Prices(disk_tb_month=0.0, budget=(Budget(name="a", month=0.0),))
    zero = b"\xcb" + bytes(8)
    golden = {
        b"\x92\x01\x84\xaaindex_mode\xa4auto\xa6prices\x85\xa8currency\xa3USD\xaddisk_tb_month%b"
        b"\xafbucket_tb_month\xc0\xabfixed_month%b\xa6budget\x91\x84\xa4name\xa1a\xa5month%b"
        b"\xa3uid\xc0\xa9directory\xc0\xabwebhook_url\xa0\xb0webhook_severity\xa7warning"
        % (zero, zero, zero): stored.ReportSettings(prices=prices),
        b"\x92\x01\x81\xa7samples\x91\x83\xa5at_ms\x01\xa4used\x02\xa4free\x03":
            stored.History(samples=(Sample(at_ms=1, used=2, free=3),)),
        b"\x92\x01\x83\xaastarted_ms\x81\xa1k\x01\xa6counts\x81\xa1k\x02\xa5at_ms\x03":
            stored.Notified(started_ms={"k": 1}, counts={"k": 2}, at_ms=3),
    }  # fmt: skip
    tables = stored.SETTINGS, stored.HISTORY, stored.NOTIFIED
    for table, (data, value) in zip(tables, golden.items(), strict=True):
        assert (table.encode(value), table.decode(data)) == (data, value)
    with pytest.raises(Newer):
        stored.SETTINGS.decode(msgspec.msgpack.encode([2, {}]))


def test_alerts_fire_once_and_survive_failed_deliveries_and_new_leaders(monkeypatch):
    replica, notified, world = leader(), Memory(stored.Notified()), Mock()

    async def post(_url, body):
        if world.broken:
            raise Refused("unreachable")
        assert "<" not in json.loads(body)["text"]
        world.sent += [(a["labels"]["alertname"], a["status"]) for a in json.loads(body)["alerts"]]

    async def problems():
        return [Problem(kind, "<!channel>") for kind in world.present]

    async def new_leader(seconds, *present, broken=False, undecided=()):
        world.sent, world.present, world.broken = [], present, broken
        alerter = Alerter(
            node="m", replica=replica, settings=Memory(stored.ReportSettings(webhook_url="url")),
            notified=notified, problems=problems, undecided=lambda: undecided,
        )  # fmt: skip
        with trio.move_on_after(seconds):
            await alerter.run()
        assert bool(list(alerter.problems())) == broken
        return world.sent

    async def story():
        kind, firing = kinds.JOB_FAILED, [("CfsJobFailed", "firing")]
        assert await new_leader(50, kind) == []
        assert await new_leader(200, kind, broken=True) == []
        assert await new_leader(200, kind) == firing
        assert await new_leader(200, kind) == []
        assert await new_leader(200, kind, kind) == firing
        await trio.sleep(12 * 3600)
        assert await new_leader(200, kind) == firing
        assert await new_leader(200, undecided=[kind]) == []
        assert await new_leader(200) == [("CfsJobFailed", "resolved")]
        assert await new_leader(4000, *(k for k in PROBLEM_KINDS if k.severity == "info")) == []
        replica.leads, replica.group.leader = False, None
        assert await new_leader(200) == [("CfsNoLeader", "firing")]

    monkeypatch.setattr(webhook, "post", post)
    simulate(story)


@pytest.mark.parametrize(
    "url", ["", "file:///x", "http://", "http://a:x/", "http://[", "http://a/\r\nb", "http://a..b"]
)
def test_invalid_urls_are_refused(url):
    with pytest.raises(Malformed):
        webhook.parse(url)


@pytest.mark.parametrize("status", [307, 500, None])
def test_a_failed_post_is_not_redirected_and_reveals_no_secret(status):
    with receiving() as server:
        server.status = status
        with pytest.raises(Refused) as caught:
            trio.run(webhook.post, server.url.replace("//", "//a:s3cret@") + "?k=v", b"{}")
    assert "s3cret" not in str(caught.value)
    assert server.requests == [("/s3cret?k=v", "Basic YTpzM2NyZXQ=")]


def test_https_needs_a_trusted_certificate(tmp_path, monkeypatch):
    command = (
        "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=test "
        "-addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    with receiving(tls) as server:
        with pytest.raises(Refused, match="CERTIFICATE_VERIFY_FAILED"):
            trio.run(webhook.post, server.url, b'{"alerts": []}')
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
        trio.run(webhook.post, server.url, b'{"alerts": []}')
    assert len(server.requests) == 1


def test_a_disk_class_that_fills_is_reported_although_the_cluster_has_space(monkeypatch):
    monkeypatch.setattr(forecast, "POLL_S", 900)
    replica = leader()
    fast = StorageClass(number=1, name="fast", disks="ssd", profile=Profile(2, 1))
    replica.cluster = lambda: Mock(created_ms=0, classes=(fast,))

    def space():
        hour = int(trio.current_time() / 3600)
        ssd = Space(capacity=100, used=hour, free=100 - hour)
        return Space(capacity=10**6, used=hour, free=10**6 - hour, disk_classes={"ssd": ssd})

    history = Memory(stored.ClassHistory())
    forecaster = forecast.Forecaster(replica, Memory(stored.History()), space, history)

    async def story():
        with trio.move_on_after(40.1 * 3600):
            await forecaster.run()

    simulate(story)
    assert [s.used for s in history.value.samples["ssd"]] == list(range(0, 41, 4))
    (problem,) = forecaster.problems()
    assert "the ssd disks will be full in 2.5 days" in problem
    assert forecaster.latest.classes[0].storage_classes == ("fast",)
