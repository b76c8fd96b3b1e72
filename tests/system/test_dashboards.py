"""Every panel of the shipped Grafana dashboards gets data from a real Prometheus.

The cluster has a mount, S3, NFS, prices, a second site, and history from a shifted clock.
"""

import contextlib
import json
import math
import os
import subprocess
import sys
from urllib.parse import urlencode

import pytest

from cfs.cli.commands.up import free_port
from cfs.cli.up_metrics import TARGETS
from cfs.fs.node import processes
from tests.system.cluster import cfs, run, until
from tests.system.test_metrics import get
from tests.system.test_secondary import TINY, Site
from tests.unit.fs.metrics.promtool import EXECUTABLE
from tests.unit.fs.metrics.test_dashboards import shipped_queries

pytestmark = [
    pytest.mark.acceptance,
    pytest.mark.skipif(EXECUTABLE is None, reason="needs prometheus: packaging/packages.sh test"),
]

HOURS_AGO = (26, 20, 14, 8, 2)
CLOCK = """
import os, time
real, link = time.time_ns, os.path.dirname(__file__) + "/hours"
time.time_ns = lambda: real() - int(os.readlink(link)) * 3600 * 10**9
time.time = lambda: time.time_ns() / 1e9
"""


def start_with_history(site, clock):
    """Create a cluster in the past, and let it grow until the present."""
    clock.mkdir()
    (clock / "sitecustomize.py").write_text(CLOCK)

    def up(hours_ago, *options):
        (clock / "next").symlink_to(str(hours_ago))
        (clock / "next").rename(clock / "hours")
        run(
            sys.executable,
            "-m",
            "cfs.cli.main",
            "up",
            "--state",
            site.state,
            "--metrics",
            "--mount",
            site.mount,
            "--no-trial",
            *options,
            env=os.environ | {"PYTHONPATH": str(clock)},
        )

    def restart(hours_ago, *options):  # a new leader takes its sample at once
        site.kill("meta1")
        until(lambda: not processes.running(site.state / "meta1"), seconds=30, what="still runs")
        up(hours_ago, *options)

    def samples():
        done = site.admin("admin", "forecast", "--json", check=False)
        return 0 if done.returncode else len(json.loads(done.stdout)["history"]) - 1

    up(HOURS_AGO[0] + 2, "--name", site.name, "--shards", 1, *TINY)
    step = site.query("admin", "forecast")["free"] // 8000  # full within the ten-year horizon
    for count, hours_ago in enumerate(HOURS_AGO, 1):
        (site.mount / f"growth{count}").write_bytes(os.urandom(step))
        cfs("sync", site.mount)
        restart(hours_ago)
        until(lambda count=count: samples() == count, seconds=90, what=samples)
    restart(0, "--nfs")
    until(samples, seconds=90, what="no forecast")
    assert site.query("admin", "forecast")["growth_per_day"] == pytest.approx(4 * step, rel=0.2)


@contextlib.contextmanager
def prometheus(directory, sites):
    targets = [
        target | {"labels": target["labels"] | {"cluster": site.name}}
        for site in sites
        for target in json.loads((site.state / TARGETS).read_text())
    ]
    job = {"job_name": "cfs", "scrape_interval": "3s", "static_configs": targets}
    (directory / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    listen = f"127.0.0.1:{free_port()}"
    command = [EXECUTABLE.replace("promtool", "prometheus"), f"--web.listen-address={listen}"]
    command += ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            yield listen
        finally:
            process.terminate()


def use(site):
    """Send requests through the mount, NFS and S3."""
    (site.mount / "file").write_bytes(os.urandom(1 << 20))
    assert not (site.mount / os.urandom(8).hex()).exists()
    cfs("sync", site.mount)
    port = json.loads((site.state / "gateway/ports.json").read_text())["nfs"]
    url = f"nfs://127.0.0.1//file?nfsport={port}&mountport={port}"
    assert len(subprocess.check_output(["nfs-cat", url], timeout=60)) == 1 << 20
    assert get((site.state / "client/s3").read_text().strip())[0] == 403


def has_data(address, query):
    with contextlib.suppress(OSError):  # Prometheus is starting
        status, body = get(f"{address}/api/v1/query?{urlencode({'query': query})}")
        assert status in (200, 503), body
        series = json.loads(body)["data"]["result"] if status == 200 else []
        return bool(series) and all(math.isfinite(float(one["value"][1])) for one in series)
    return False


def test_every_panel_has_data(tmp_path):
    a, b = Site(tmp_path / "a", "site-a"), Site(tmp_path / "b", "site-b")
    (prices := tmp_path / "prices").write_text(
        'disk_tb_month = 10\nbudget = [{name="all", month=0.01}]'
    )
    with contextlib.ExitStack() as stack:
        stack.callback(a.down)
        start_with_history(a, tmp_path / "clock")
        a.admin("admin", "prices", "set", prices)
        a.admin("volume", "create", "physics", "--quota", "1G")
        stack.callback(b.down)
        b.follow(a)
        b.query("admin", "top-users")
        address = stack.enter_context(prometheus(tmp_path, (a, b)))
        empty = {*shipped_queries(a.name), *shipped_queries(".*")}

        def complete():
            use(a)
            empty.difference_update([query for query in empty if has_data(address, query)])
            return not empty

        until(complete, seconds=120, what=lambda: empty)
        assert not any(has_data(address, query) for query in shipped_queries("another"))
        b.catch_up(a)
        assert b.query("admin", "top-users")["rows"] == a.query("admin", "top-users")["rows"]
