"""The `/metrics` page is valid for Prometheus and bounded in size."""

import re

from cfs.core.api.cluster import ClusterMap, Profile
from cfs.core.api.methods import METHODS
from cfs.core.api.root import NodeStatus, Status
from cfs.fs.metrics.cluster import show_status
from cfs.fs.metrics.declarations import METRICS
from cfs.fs.metrics.metric import Type
from cfs.fs.metrics.mount import ERRORS, OPERATIONS
from cfs.fs.metrics.page import VALUES_MAX, Page
from cfs.fs.metrics.process import EVENTS_MAX, network, resources
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.runtime.problems import Problem
from cfs.net.histogram import Histogram
from cfs.net.usage import Usage
from tests.unit.fs.metrics.promtool import TOP, promtool

NODES = 200


def status():
    nodes = tuple(
        NodeStatus(
            node_id=n,
            name=f"node{n}",
            role="storage",
            address="a:1",
            state="in",
            seen_ms_ago=1,
            heartbeat=None,
        )
        for n in range(NODES)
    )
    cluster_map = ClusterMap(
        epoch=1,
        cluster_id=b"",
        name="c",
        site=0,
        shard_count=8,
        profile=Profile(2, 1),
        key_version=1,
        nodes=(),
        groups=(),
        placement=(),
    )
    return Status(
        map=cluster_map,
        leader=1,
        nodes=nodes,
        logical_bytes=3,
        inodes=2,
        inline_bytes=0,
        health="degraded",
        survives=1,
        meta_survives=0,
    )


def leaders_page():
    """Return the metrics page of a large cluster's leader that has served every RPC method."""
    page, usage = Page(), Usage()
    for method in METHODS:
        usage.answered[method.name] = Histogram()
        usage.answered[method.name].observe(0.02)
    resources(page, version="1", role="meta", started_ms=5, epoch=7)
    network(page, {f"event_{n}": n for n in range(1000)}, usage)
    show_status(page, status(), [Problem(kinds.NODE_DOWN, "x"), Problem(kinds.NODE_DOWN, "y")])
    return page


def test_every_declared_metric_is_gathered():
    source = "".join(path.read_text() for path in (TOP / "cfs/fs").rglob("*.py"))
    declared = re.findall(r'\bMetric\(\s*name="(\w+)"', source)
    assert sorted(declared) == sorted(metric.name for metric in METRICS)


def test_the_samples_of_another_process_share_one_header():
    main, other = Page(), Page()
    main.put(ERRORS, 1, "EIO")
    other.put(ERRORS, 2, "EIO")
    other.put(OPERATIONS, Histogram(), "read")
    main.include(other.export(process="1"), METRICS)
    text = main.text()
    assert re.findall(r"# TYPE (\w+)", text) == [ERRORS.name, OPERATIONS.name]
    assert f'{{error="EIO"}} 1\n{ERRORS.name}{{error="EIO",process="1"}} 2\n' in text


def test_names_end_in_their_units():
    assert len({metric.name for metric in METRICS}) == len(METRICS)
    for metric in METRICS:
        assert re.fullmatch(r"(cfs|process)_[a-z0-9_]+", metric.name)
        bare = metric.name.removesuffix("_total")
        assert (metric.type == Type.COUNTER) == metric.name.endswith("_total"), metric.name
        assert bare.endswith(metric.unit), metric.name
        assert metric.unit or not re.search("_(seconds|bytes|ms)$", bare), metric.name


def test_prometheus_reads_every_metric():
    page = leaders_page()
    shown = page.text()
    for metric in METRICS:
        if f"# TYPE {metric.name} " not in shown:
            value = Histogram() if metric.type == Type.HISTOGRAM else 2
            page.put(metric, value, *('a "b"\\\n\u00e4' for _ in metric.labels))
    text = page.text()
    assert all(f"# TYPE {metric.name} " in text for metric in METRICS)
    assert promtool("check", "metrics", text=text) == ""


def test_histogram_buckets_are_cumulative():
    page, took = Page(), Histogram()
    for seconds in (0.0001, 0.0005, 0.02, 100):
        took.observe(seconds)
    page.put(OPERATIONS, took, "read")
    counts = re.findall(r'_bucket{operation="read",le="(\S+)"} (\d)', page.text())
    assert counts == [
        ("0.0001", "1"),
        ("0.0002", "1"),
        ("0.0005", "2"),
        ("0.001", "2"),
        ("0.002", "2"),
        ("0.005", "2"),
        ("0.01", "2"),
        ("0.02", "3"),
        ("0.05", "3"),
        ("0.1", "3"),
        ("0.2", "3"),
        ("0.5", "3"),
        ("1.0", "3"),
        ("2.0", "3"),
        ("5.0", "3"),
        ("10.0", "3"),
        ("+Inf", "4"),
    ]
    assert 'cfs_mount_operation_seconds_count{operation="read"} 4\n' in page.text()


def test_label_cardinality_is_bounded():
    text = leaders_page().text()
    assert text.count("cfs_network_events_total{") == EVENTS_MAX
    assert text.count('cfs_cluster_node{name="node') == NODES
    assert 'cfs_cluster_problems{kind="node_down"} 2\n' in text
    assert 'cfs_cluster_problems{kind="node_out"} 0\n' in text
    page = Page()
    for n in range(2 * VALUES_MAX):
        page.put(ERRORS, n, str(n))
    assert page.text().count("\n") == VALUES_MAX + 2
