"""`cfs status` drops columns on narrow terminals, but never truncates a value."""

from __future__ import annotations

import io
import json
import re

import msgspec
import pytest
from rich.cells import cell_len
from rich.console import Console

from cfs.cli.commands.status import as_plain, with_version_warning
from cfs.cli.output import overview
from cfs.cli.output.overview import ROWS_MAX, UNBOUNDED, Overview
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role
from cfs.core.api.root import Heartbeat, NodeStatus, Status
from cfs.core.api.store import StoreStat, WarningCode
from cfs.core.api.workers import WorkerStatus
from cfs.fs.root.cluster.health import conditions

LONG = "storage-of-the-second-rack-in-the-basement.example.org"
MARKUP = "[bold]not markup[/] [/] :smile:"
PROBLEM = f"{MARKUP}: start storage nodes that were stopped, for the sake of everybody's data"


def status(*names: str, down: frozenset[int] = frozenset(), warning: str = "") -> Status:
    nodes = tuple(
        Node(
            node_id=number,
            name=name,
            role=Role.STORAGE,
            host="storage.example.org",
            port=7101,
            domain=f"zone1/rack{number}/{number}",
            state=NodeState.DOWN if number in down else NodeState.IN,
        )
        for number, name in enumerate(names)
    )
    store = StoreStat(
        free=1234 << 30,
        allocated=56 << 20,
        warnings=(warning,) if warning else (),
        warning_codes=(WarningCode("/a"),) if warning else (),
        disk_groups=((b"a", b"b"),),
    )
    return Status(
        map=ClusterMap(
            epoch=1234,
            cluster_id=b"",
            name="office",
            site=1,
            shard_count=8,
            profile=Profile(4, 2),
            key_version=1,
            nodes=nodes,
            groups=(),
            placement=(),
        ),
        leader=1,
        nodes=tuple(
            NodeStatus(
                node_id=n.node_id,
                name=n.name,
                role="storage",
                address=f"{n.host}:{n.port}",
                state=n.state.value,
                seen_ms_ago=5,
                heartbeat=Heartbeat(
                    node_id=1, epoch=1, started_ms=1, rss_anon=9 << 20, store=store
                ),
            )
            for n in nodes
        ),
        logical_bytes=1 << 40,
        inodes=3,
        inline_bytes=4,
        health="degraded",
        problems=(PROBLEM,),
        workers=(WorkerStatus(name=MARKUP, node="m", state="idle", last_error=MARKUP),),
        survives=1,
        meta_survives=0,
    )


def printed(cluster: Status, width: int) -> list[str]:
    out = io.StringIO()
    rows_max = ROWS_MAX if width < UNBOUNDED else UNBOUNDED
    Console(file=out, width=width).print(Overview(cluster, rows_max=rows_max))
    return out.getvalue().splitlines()


@pytest.mark.parametrize("width", [60, 80, 100, 132, 200, UNBOUNDED])
@pytest.mark.parametrize("name", ["s1", LONG, "名前" * 12, MARKUP])
def test_no_value_is_truncated(width: int, name: str) -> None:
    lines = printed(status(name, "s2", warning="a disk is full"), width)
    text = "\n".join(lines)
    flat = " ".join(text.split())
    assert all(cell_len(line) <= width for line in lines)
    assert "…" not in text
    assert any(name in line and " in " in f"{line} " for line in lines)
    assert PROBLEM in flat
    assert f"worker {MARKUP} on m" in flat
    assert "can lose 1 storage node and no metadata node now; metadata is the weaker" in flat
    assert "a disk is full" in flat
    assert not re.search(r"1\.2(?! TiB)|(56|9)\.0(?! MiB)", text)


def columns(cluster: Status, width: int) -> list[str]:
    return next(line for line in printed(cluster, width) if line.startswith(" node ")).split()


def test_a_wide_terminal_shows_all_columns_and_a_narrow_one_the_needed() -> None:
    cluster = status("s1", "s2")
    every = ["node", "domain", "role", "state", "address", "free", "stored", "memory"]
    assert columns(cluster, 200) == every
    assert columns(cluster, 40) == ["node", "role", "state", "free"]


def test_of_many_nodes_a_terminal_shows_those_that_need_attention() -> None:
    names = [f"storage{n}" for n in range(300)]
    cluster = status(*names, down=frozenset({7, 250}))
    lines = printed(cluster, 80)
    text = "\n".join(lines)
    assert len(lines) < ROWS_MAX
    assert "storage7 " in text
    assert "storage250 " in text
    assert "and 298 more nodes (298 storage in)" in text
    everything = "\n".join(printed(cluster, UNBOUNDED))
    assert all(f" {name} " in everything for name in names)


def test_without_a_terminal_every_node_and_problem_has_one_line(
    capsys: pytest.CaptureFixture[str],
) -> None:
    overview.show(status(LONG, "s2"))
    lines = capsys.readouterr().out.splitlines()
    assert f"! {PROBLEM}" in lines


def test_json_has_the_codes_of_the_warnings_and_the_groups_of_disks() -> None:
    [node] = json.loads(json.dumps(as_plain(status("a", warning="words"))))["nodes"]
    assert node["heartbeat"]["store"]["warning_codes"] == [
        {"disk": "/a", "kind": "fault", "disk_id": ""}
    ]
    assert node["heartbeat"]["store"]["disk_groups"] == [["61", "62"]]


def test_json_has_the_survivable_losses_or_null_from_an_older_leader() -> None:
    cluster = status("s1")
    assert as_plain(cluster)["survives"] == {"storage_nodes": 1, "metadata_nodes": 0}
    assert as_plain(cluster)["weaker"] == "metadata"
    older = msgspec.structs.replace(cluster, survives=None, meta_survives=None)
    assert as_plain(older)["survives"] == {"storage_nodes": None, "metadata_nodes": None}
    assert as_plain(older)["weaker"] == ""
    assert not any("can lose" in line for line in printed(older, 80))


@pytest.mark.parametrize("leader_says_so", [True, False])
def test_mixed_versions_are_reported_once_with_any_leader(leader_says_so):
    cluster = status("a", "b", "c")
    beats = [
        msgspec.structs.replace(n.heartbeat, version=v)
        for n, v in zip(cluster.nodes, "221", strict=True)
    ]
    nodes = tuple(
        msgspec.structs.replace(n, heartbeat=b) for n, b in zip(cluster.nodes, beats, strict=True)
    )
    warnings = conditions.versions(nodes)
    problems = (PROBLEM, *warnings) if leader_says_so else (PROBLEM,)
    mixed = msgspec.structs.replace(cluster, nodes=nodes, problems=problems)
    assert with_version_warning(mixed).problems == (PROBLEM, *warnings)
    assert "version 2, but 1 on c" in warnings[0]
    assert with_version_warning(cluster) == cluster


def test_processes_are_named_when_their_data_paths_differ() -> None:
    cluster = status("s1", "s2", "s3", down=frozenset({2}))
    assert "data path: python in all processes" in printed(cluster, 80)
    first, *others = cluster.nodes
    replace = msgspec.structs.replace
    heartbeat = replace(first.heartbeat, native=True, native_clients=("a",), python_clients=("b",))
    cluster = replace(cluster, nodes=(replace(first, heartbeat=heartbeat), *others))
    assert as_plain(cluster)["data_paths"] == {"native": ["a", "s1"], "python": ["b", "s2"]}
    assert "data path: python on b, s2" in printed(cluster, 80)


@pytest.mark.parametrize("why", [None, "the package cfs-engine is not installed"])
def test_an_installation_without_the_engine_is_told_how_to_get_it(monkeypatch, why) -> None:
    monkeypatch.setattr("cfs.net.native.why_missing", lambda: why)
    assert any("pip install" in line for line in printed(status("s1"), 200)) == bool(why)
