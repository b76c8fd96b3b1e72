import socket
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from cfs.cli import up
from cfs.core.api.cluster import Profile


def test_a_nodes_port_is_none_that_a_connection_going_out_may_have():
    first_local = int(up.LOCAL_PORTS.read_text().split()[0])
    assert {up.free_port() < first_local for _ in range(50)} == {True}


def test_a_port_of_a_node_that_does_not_run_yet_is_not_given_again(tmp_path, monkeypatch):
    first = up.free_port()
    (tmp_path / "meta1").mkdir()
    (tmp_path / "meta1" / "cfs.toml").write_text(f"[node]\nport = {first}\n")
    other = up.free_port({first})
    monkeypatch.setattr(up.random, "sample", lambda *_: [first, other])
    assert up.free_port() == first
    assert up.free_port(up._ports(tmp_path)) == other


def test_where_all_ports_are_for_connections_going_out_a_free_one_is_found(tmp_path, monkeypatch):
    monkeypatch.setattr(up, "LOCAL_PORTS", tmp_path / "range")
    (tmp_path / "range").write_text("1024\t65535\n")
    with socket.create_server((up.HOST, up.free_port())) as taken:
        assert up.free_port() != taken.getsockname()[1]


@pytest.mark.parametrize(
    ("wishes", "says"),
    [
        ((None, None, None), []),
        ((Profile(2, 1), 8, 128), []),
        ((Profile(4, 2), None, None), ["the profile stays 2+1; change it with"]),
        (
            (None, 16, 1024),
            ["the cluster keeps its 8 shards", "the cluster keeps its 128 p"],
        ),
    ],
)
def test_what_a_cluster_that_exists_does_not_heed_is_said(wishes, says):
    known = SimpleNamespace(profile=Profile(2, 1), shard_count=8, placement=[()] * 128)
    said = up.unheeded(known, *wishes)
    assert len(said) == len(says)
    assert all(line.startswith(begin) for line, begin in zip(said, says, strict=True))


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["--profile", "2+0"], "2+0 has no parity"),
        (["--profile", "4+2"], "write --storage 6, or --profile 2+1"),
        (["--storage", "0"], "a storage node at least"),
    ],
)
def test_a_cluster_that_could_not_work_is_refused_before_anything_is_made(words, says, tmp_path):
    app = typer.Typer()
    app.command()(up.up)
    places = ["--state", str(tmp_path / "s"), "--mount", str(tmp_path / "m")]
    done = CliRunner().invoke(app, [*places, *words])
    assert says in str(done.exception)
    assert not list(tmp_path.iterdir())


def test_a_run_without_counts_wants_the_nodes_that_were_asked_for_before(tmp_path):
    assert up._plan(tmp_path, 0, 0) == []
    asked = up._plan(tmp_path, 1, 2)
    assert asked == [("meta", "meta1"), ("storage", "storage1"), ("storage", "storage2")]
    assert up._plan(tmp_path, 0, 0) == asked
    assert up._plan(tmp_path, 0, 3) == [*asked, ("storage", "storage3")]
