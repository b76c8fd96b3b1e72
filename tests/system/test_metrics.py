"""A real Prometheus scrapes a small cluster and raises an alert for a killed node."""

import contextlib
import json
import re
import subprocess
import urllib.error
import urllib.request

import pytest

from cfs.cli.commands.up import free_port
from cfs.cli.up_metrics import CONFIGURATION, RULES, TARGETS
from tests.system.cluster import LENIENT, cfs, until
from tests.system.conftest import running
from tests.unit.fs.metrics.promtool import EXECUTABLE, promtool

SMALL = ("--meta", 1, "--storage", 2, "--profile", "1+1", "--shards", 1, "--groups", 16)


def get(address):
    """Send an HTTP GET and return the status and body."""
    try:
        with urllib.request.urlopen(f"http://{address}", timeout=10) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


@pytest.fixture(scope="module")
def watched(tmp_path_factory):
    """A test cluster, and the metrics address of each of its processes."""
    with running(tmp_path_factory.mktemp("watched"), "--metrics", *SMALL) as cluster:
        targets = json.loads((cluster.state / TARGETS).read_text())
        yield cluster, {t["labels"]["instance"]: t["targets"][0] for t in targets}


def metric_value(address, name):
    match = re.search(rf"^{re.escape(name)} (\S+)$", get(f"{address}/metrics")[1], re.MULTILINE)
    return float(match[1]) if match else None


def test_every_process_serves_metrics_even_after_a_remount(watched):
    cluster, addresses = watched
    assert set(addresses) == set(cluster.nodes()) - {"admin"}
    for address in addresses.values():
        status, body = get(f"{address}/health")
        assert (status, json.loads(body)["status"]) == (200, "ok")
        if EXECUTABLE:
            assert promtool("check", "metrics", text=get(f"{address}/metrics")[1]) == ""
    (cluster.mount / "file").write_bytes(b"x" * 1000)
    assert metric_value(addresses["client"], "cfs_mount_written_bytes_total") >= 1000
    cfs("remount", cluster.mount)
    (cluster.mount / "file").write_bytes(b"x" * 10)

    def written():
        with contextlib.suppress(OSError):  # the new daemon is about to listen
            return metric_value(addresses["client"], "cfs_mount_written_bytes_total")
        return None

    assert until(written, seconds=10 * LENIENT, what="the new daemon does not answer") == 10


def test_the_s3_endpoint_of_a_mount_has_metrics(watched):
    cluster, addresses = watched

    def status():
        with contextlib.suppress(OSError):  # after a remount the new daemon is about to listen
            return get((cluster.state / "client/s3").read_text().strip())[0]
        return None

    assert until(status, seconds=60, what="S3 does not answer") == 403
    assert metric_value(addresses["client"], 'cfs_s3_errors_total{status="403"}') >= 1


@pytest.fixture
def prometheus(watched, tmp_path):
    """Run Prometheus with a faster copy of the `cfs up` configuration; yield its address."""
    if EXECUTABLE is None:
        pytest.skip("needs prometheus: packaging/packages.sh test")
    state, listen = watched[0].state, f"127.0.0.1:{free_port()}"
    for name in (CONFIGURATION, RULES, TARGETS):
        text = (state / name).read_text().replace("5s", "1s")
        (tmp_path / name).write_text(re.sub(r" for: \w+", " for: 1s", text))
    command = [
        EXECUTABLE.replace("promtool", "prometheus"),
        f"--config.file={tmp_path / CONFIGURATION}",
        f"--storage.tsdb.path={tmp_path / 'data'}",
        f"--web.listen-address={listen}",
    ]
    with (tmp_path / "log").open("w") as log, subprocess.Popen(command, stderr=log) as process:
        yield listen
        process.terminate()


def test_an_alert_fires_at_a_killed_node(watched, prometheus):
    cluster, _ = watched

    def firing():
        try:
            status, body = get(f"{prometheus}/api/v1/alerts")
        except OSError:
            status = 0
        alerts = json.loads(body)["data"]["alerts"] if status == 200 else []  # else it is starting
        return {a["annotations"]["summary"] for a in alerts if a["state"] == "firing"}

    cluster.kill("storage2")
    expected = {"storage node storage2 is down", "storage2 is not responding"}
    until(lambda: expected <= firing(), seconds=60, what=firing)
