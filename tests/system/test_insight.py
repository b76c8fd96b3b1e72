"""Operator diagnostics: `cfs explain`, the event log, `top`, and secret-free debug bundles."""

import base64
import json
import os
import re
import signal
import tarfile

import pytest

from tests.system.cluster import LENIENT, cfs, until
from tests.system.nodes import explain

pytestmark = pytest.mark.acceptance


def admin(cluster):
    """The directory that holds the test cluster's admin credentials."""
    return cluster.state / "admin"


def events(cluster):
    """Return the cluster's event log."""
    output = cfs("admin", "events", "-n", "1000", "--json", "--dir", admin(cluster)).stdout
    return [json.loads(line) for line in output.splitlines()]


def store_on_all(cluster, path):
    """Write a file with fragments on every storage node and return its `cfs explain` output.

    This retries, because data that compresses well, or is written while the mount cannot reach a
    node, is replicated to two random nodes instead.
    """

    def coded():
        with path.open("wb") as file:
            file.write(os.urandom(1_200_000))
            file.flush()
            os.fsync(file)
        report = explain(cluster, path)
        return report if {row["form"] for row in report["segments"]} == {"2+1"} else None

    return until(coded, seconds=20 * LENIENT, what="the file is erasure-coded over all nodes")


def test_up_writes_no_configuration_that_its_processes_warn_about(cluster):
    assert "key_not_applied" not in cluster.warnings()


def test_a_file_is_explained(cluster):
    path = cluster.mount / "explained"
    report = store_on_all(cluster, path)
    assert report["size"] == 1_200_000
    assert report["survives"] == 1
    assert sum(row["bytes"] for row in report["segments"]) == report["bytes"]["chunk"]
    with path.open("r+b") as file:
        file.write(b"dirty")
        file.flush()
        holds = explain(cluster, "/explained")["holders"]
        assert any(h["name"] == "client" and "open" in h["holds"] for h in holds)
    cluster.kill("storage2", signal.SIGSTOP)
    try:
        report = explain(cluster, path)
        assert report["slow"]["storage2"] is None
        assert report["survives"] == 0
        text = cfs("explain", path, "--dir", admin(cluster)).stdout
        assert "storage2 does not respond" in text
        assert "missing" in text

        def is_down():
            return any("storage2: in -> down" in e["text"] for e in events(cluster))

        until(is_down, seconds=20 * LENIENT, what="the event log reports the node as down")
    finally:
        cluster.kill("storage2", signal.SIGCONT)


def test_status_and_explain_agree_on_fault_tolerance(cluster):
    path = cluster.mount / "promised"
    store_on_all(cluster, path)

    def expect_status(health, storage, metadata, *sentences):
        """Wait until the cluster reports the expected health and number of survivable failures.

        Check that the test file tolerates as many losses.
        """

        def reported():
            seen["status"] = status = cluster.status()
            text = "\n".join(status["problems"])
            survives = {"storage_nodes": storage, "metadata_nodes": metadata}
            return (status["health"], status["survives"]) == (health, survives) and all(
                sentence in text for sentence in sentences
            )

        seen = {}
        until(reported, seconds=10 * LENIENT, what=lambda: (health, seen["status"]["problems"]))
        # This asks the nodes, and the root may reconnect to one later than it hears from it.
        until(
            lambda: explain(cluster, path)["survives"] == storage,
            seconds=10,
            what=lambda: explain(cluster, path),
        )

    expect_status("ok", 1, 1)
    offline = ("storage3", "meta3")
    for name in offline:
        cluster.kill(name, signal.SIGSTOP)
    try:
        expect_status(
            "degraded",
            0,
            0,
            "placement groups cannot survive another failure: start storage3",
            "cannot survive another metadata node failure: start meta3",
        )
    finally:
        for name in offline:
            cluster.kill(name, signal.SIGCONT)
    expect_status("ok", 1, 1)


def test_events_are_numbered_consecutively_and_cover_all_kinds(cluster):
    cfs("node", "token", "--dir", admin(cluster), "--role", "client")
    logged = events(cluster)
    numbers = [e["number"] for e in logged]
    assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))
    kinds = {e["kind"] for e in logged}
    assert {"cluster", "leader", "join", "node", "config"} <= kinds


def test_no_secret_is_in_a_debug_bundle(cluster, tmp_path):
    token = cfs("node", "token", "--dir", admin(cluster), "--role", "client").stdout.strip()
    log = cluster.state / "meta1" / "log" / "node.log"
    with log.open("a") as file:
        file.write(f"event=token_leaked token={token}\n")
    out = tmp_path / "bundle.tar.gz"
    cfs("debug", "bundle", "--dir", admin(cluster), "--out", out)
    secrets = secrets_of(cluster) | {token.encode(), token.encode()[:60]}
    assert len(secrets) > 20
    names = set()
    with tarfile.open(out) as tar:
        for member in tar:
            names.add(member.name)
            data = tar.extractfile(member).read()
            assert not [s for s in secrets if s in data], member.name
    for name in (
        "status.json",
        "map.json",
        "events.json",
        "settings.json",
        "top.json",
        "quotas.json",
        "meta1/process.json",
        "meta1/files.json",
        "meta1/log/node.log",
    ):
        assert f"cfs-debug/{name}" in names


def secrets_of(cluster):
    """Return every secret key in a test cluster's files, in raw and text encodings."""
    secrets = set()
    for path in cluster.state.rglob("*"):
        if path.suffix not in (".pem", ".key") or not path.is_file():
            continue
        data = path.read_bytes()
        for body in re.findall(
            rb"-----BEGIN [A-Z ]*PRIVATE KEY-----\n(.*?)-----END", data, re.DOTALL
        ):
            secrets |= {line for line in body.splitlines() if len(line) > 20}
        if path.suffix == ".key":
            secrets |= {data, data.hex().encode(), base64.b64encode(data)}
    return secrets


def test_top_shows_requests_by_client_and_method(cluster):
    folder = cluster.mount / "busy"
    folder.mkdir(exist_ok=True)

    def seen():
        for number in range(50):
            (folder / f"f{number}").write_bytes(b"x" * 100_000)
            (folder / f"f{number}").unlink()
        report = json.loads(cfs("admin", "top", "--json", "--dir", admin(cluster)).stdout)
        clients = {row["key"]: row for row in report["client"]}
        methods = {row["key"] for row in report["method"]}
        return "client" in clients and clients["client"]["ops"] > 0 and "raft.messages" in methods

    until(seen, seconds=20 * LENIENT, what="the mount shows among the clients")
