import itertools
import os
import shlex
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import typer
from typer.testing import CliRunner

from cfs.cli import up_disks, up_gateway, up_metrics, up_plan, up_smb, up_state
from cfs.cli.commands import add_disk, up
from cfs.core.api.cluster import Profile
from cfs.core.errors import DeadlineExceeded, Refused
from cfs.fs.node.processes import ProcessError


def test_node_ports_avoid_the_ephemeral_range():
    first_local = int(up.LOCAL_PORTS.read_text().split()[0])
    assert {up.free_port() < first_local for _ in range(50)} == {True}


def test_the_port_of_a_stopped_node_is_not_reused(tmp_path, monkeypatch):
    (tmp_path / "meta1").mkdir()
    (tmp_path / "meta1" / "cfs.toml").write_text("[node]\nport = 10001\n")
    monkeypatch.setattr(up.random, "sample", lambda *_: [10001, 10002])
    monkeypatch.setattr(up, "_reserve", lambda _: True)
    assert up.free_port() == 10001
    assert up.free_port(up._ports(tmp_path)) == 10002


def test_a_chosen_port_is_kept_for_its_server(monkeypatch):
    port = up.free_port()
    monkeypatch.setattr(up.random, "sample", lambda *_: [port])
    with pytest.raises(ProcessError, match="no free port"):
        up.free_port()
    socket.create_server((up.HOST, port)).close()


def test_a_port_is_found_even_if_all_ports_are_ephemeral(tmp_path, monkeypatch):
    monkeypatch.setattr(up, "LOCAL_PORTS", tmp_path / "range")
    (tmp_path / "range").write_text("1024\t65535\n")
    with socket.create_server((up.HOST, up.free_port())) as taken:
        assert up.free_port() != taken.getsockname()[1]


@pytest.mark.parametrize(
    ("wishes", "expected"),
    [
        ((None, None, None), []),
        ((Profile(2, 1), 8, 128, 6), []),
        ((None, None, None, 3), ["the cluster keeps its feature level 6"]),
        ((None, None, None, None, "local"), []),
        ((None, None, None, None, "other"), ["the cluster keeps its name local"]),
        ((Profile(4, 2), None, None), ["the profile stays 2+1; change it with"]),
        (
            (None, 16, 1024),
            ["the cluster keeps its 8 shards", "the cluster keeps its 128 p"],
        ),
    ],
)
def test_options_that_an_existing_cluster_cannot_apply_cause_warnings(wishes, expected):
    cluster_map = SimpleNamespace(
        classes=(),
        profile=Profile(2, 1),
        shard_count=8,
        placement=[()] * 128,
        level=6,
        name="local",
    )
    warnings = up.unapplied_options(cluster_map, *wishes)
    assert len(warnings) == len(expected)
    assert all(line.startswith(begin) for line, begin in zip(warnings, expected, strict=True))


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--profile", "2+0"], "2+0 has no parity"),
        (["--profile", "4+2"], "write --storage 6, or --profile 2+1"),
        (["--storage", "0"], "at least one metadata node and one storage node"),
        (["--no-mount"], "contradict --no-mount"),
        (["--s3", "9000"], "not a listen address"),
    ],
)
def test_a_cluster_that_could_not_work_is_refused_before_anything_is_made(
    words, expected, tmp_path
):
    app = typer.Typer()
    app.command()(up.up)
    places = ["--state", str(tmp_path / "s"), "--mount", str(tmp_path / "m")]
    done = CliRunner().invoke(app, [*places, *words])
    assert expected in str(done.exception)
    assert not list(tmp_path.iterdir())


def test_a_port_in_use_or_half_a_key_is_refused_before_anything_is_made(tmp_path):
    app = typer.Typer()
    app.command()(up.up)
    with socket.create_server((up.HOST, 0)) as taken:
        words = ["--state", str(tmp_path / "s"), "--no-mount"]
        words += ["--s3", f"{up.HOST}:{taken.getsockname()[1]}"]
        assert "choose a free port" in str(CliRunner().invoke(app, words).exception)
    done = CliRunner().invoke(app, words, env={"CFS_S3_ACCESS_KEY": "ann"})
    assert "set both, or neither" in str(done.exception)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("followed", [b"primary", b"stranger", None])
def test_follow_is_checked_once_a_restored_node_has_rewritten_its_site_link(
    followed, tmp_path, monkeypatch
):
    def write_member(directory):
        (directory / "identity").mkdir(parents=True)
        (directory / "identity" / "member").touch()

    def start_cluster(*_arguments, **_options):
        started.append(True)
        if followed:
            write_member(meta / "site")

    meta, started, member = tmp_path / "meta1", [], SimpleNamespace(cluster_id=followed, port=0)
    write_member(meta)
    (meta / "cfs.toml").touch()
    (tmp_path / "invitation").touch()
    monkeypatch.setattr("cfs.cli.joining.read_token", lambda *_: "")
    monkeypatch.setattr(
        "cfs.net.token.decode_token", lambda _: SimpleNamespace(cluster_id=b"primary")
    )
    monkeypatch.setattr(up.NodeDirectory, "membership", lambda _: member)
    monkeypatch.setattr(up, "HEARTBEAT_WAIT_S", 0)
    monkeypatch.setattr(up, "remember", lambda _: None)
    monkeypatch.setattr(up, "_start_cluster", start_cluster)
    monkeypatch.setattr(up, "_gateway", Mock(side_effect=ProcessError("accepted")))
    app = typer.Typer()
    app.command()(up.up)
    words = ["--state", str(tmp_path), "--no-mount", "--follow", str(tmp_path / "invitation")]
    error = str(CliRunner().invoke(app, words).exception)
    assert ("accepted" if followed == b"primary" else "not a secondary") in error
    assert started


def test_a_run_without_counts_keeps_the_planned_nodes(tmp_path):
    assert up_plan.save(tmp_path, 0, 0) == []
    planned = up_plan.save(tmp_path, 1, 2)
    assert planned == [("meta", "meta1"), ("storage", "storage1"), ("storage", "storage2")]
    assert up_plan.save(tmp_path, 0, 0) == planned
    assert up_plan.save(tmp_path, 0, 3) == [*planned, ("storage", "storage3")]


SIGNALLED = """
import os, pathlib, signal, sys, threading, trio
from cfs.cli import up_foreground

def send():
    os.kill(os.getpid(), getattr(signal, sys.argv[1]))

async def task():
    send() if sys.argv[2] == "running" else threading.Timer(0.05, send).start()
    await trio.sleep(30)

async def start():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(task)

up_foreground.run(pathlib.Path(), lambda: trio.run(start), lambda: (send(), print("stopped")))
"""


@pytest.mark.parametrize("when", ["running", "waiting"])
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_a_signal_during_the_start_stops_a_foreground_cluster_cleanly(name, when):
    command = [sys.executable, "-c", SIGNALLED, name, when]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "stopped\n", "")


def daemon_appears(monkeypatch, mountpoint, client, *, after):
    """Mount a path with a keeper, and let its daemon be missing from the first `after` searches."""
    words = [b"cfs", b"mount", b"--foreground", b"--dir", bytes(client), bytes(mountpoint)]
    keeper = 1, [b"", b"-I", b"-S", b"/keeper.py", b"", b"", b"", *words[-2:], b""]
    searches = itertools.chain([[keeper]] * after, itertools.repeat([keeper, (os.getpid(), words)]))
    monkeypatch.setattr(up.processes, "command_lines", lambda: next(searches))
    monkeypatch.setattr("cfs.fs.node.daemons.is_connected", lambda _: True)
    (table := mountpoint.with_name("table")).write_text(
        f"2 1 0:99 / {mountpoint} rw - fuse.cfs cfs:local rw\n"
    )
    monkeypatch.setattr("cfs.fs.gateway.fuse.mount_table.TABLE", table)


@pytest.mark.parametrize("searches", [0, 1, 2])
def test_a_daemon_that_is_being_revived_belongs_to_its_cluster(tmp_path, monkeypatch, searches):
    daemon_appears(monkeypatch, tmp_path / "mnt", tmp_path / "state/client", after=searches)
    up._check_mount(tmp_path / "state", tmp_path / "mnt")


def test_the_mount_of_another_cluster_is_refused(tmp_path, monkeypatch):
    daemon_appears(monkeypatch, tmp_path / "mnt", tmp_path / "other/client", after=0)
    with pytest.raises(Refused, match="a mount of another cluster"):
        up._check_mount(tmp_path / "state", tmp_path / "mnt")


def invoke(state, monkeypatch, *words):
    """Run `cfs up` until it would start the nodes, and return the exception that has ended it."""
    monkeypatch.setattr(up, "remember", lambda _: None)
    monkeypatch.setattr(up, "_start_cluster", Mock(side_effect=ProcessError("starting")))
    app = typer.Typer()
    app.command()(up.up)
    words = ["--state", state, "--no-mount", "--groups", 4, *words]
    return CliRunner().invoke(app, list(map(str, words))).exception


@pytest.mark.parametrize(
    ("step", "calls"),
    [("write_configuration", 0), ("write_configuration", 1), ("move_directory", 0)],
)
def test_an_interrupted_creation_is_finished(tmp_path, monkeypatch, step, calls):
    real, counter = getattr(up.cluster, step), itertools.count()

    def interrupted(*arguments):
        if next(counter) == calls:
            raise KeyboardInterrupt
        real(*arguments)

    monkeypatch.setattr(up.cluster, step, interrupted)
    monkeypatch.setattr(up.os, "geteuid", lambda: 1000)
    assert isinstance(invoke(tmp_path, monkeypatch), SystemExit)
    member = up.NodeDirectory(tmp_path / "meta1").membership()
    assert str(invoke(tmp_path, monkeypatch)) == "starting"
    assert up.configuration_of(tmp_path / "meta1").node.port == member.port
    assert up.configuration_of(tmp_path / "admin").node.role == "admin"
    assert up.NodeDirectory(tmp_path / "admin").membership().cluster_id == member.cluster_id
    assert (tmp_path / up.UNOWNED_FILE).exists()


def test_a_node_of_cluster_init_is_not_taken_for_an_interrupted_creation(tmp_path, monkeypatch):
    up.cluster.init(tmp_path / "meta1", up.HOST, up.free_port(), groups=4)
    assert "holds a node already" in str(invoke(tmp_path, monkeypatch))
    assert (tmp_path / "meta1/admin/cfs.toml").exists()


def test_a_second_command_waits_for_the_first(tmp_path, monkeypatch):
    monkeypatch.setattr(up_state, "TURN_S", 0.2)
    with up_state.locked(state := tmp_path / "new/state"):
        assert "another cfs up or cfs down still works" in str(invoke(state, monkeypatch))
        assert not list(state.iterdir())
        assert str(invoke(tmp_path / "new/other", monkeypatch)) == "starting"
    for _ in range(2):  # a command that has failed holds no lock
        assert str(invoke(state, monkeypatch)) == "starting"


def test_another_program_at_the_saved_s3_address_is_not_taken_for_the_gateway(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(up.up_gateway, "RELEASE_S", 0)
    monkeypatch.setattr(up.processes, "start", Mock(side_effect=ProcessError("starting")))
    (tmp_path / "gateway").mkdir()
    (tmp_path / "gateway/s3").write_text(f"{up.HOST}:{(port := up.free_port())}\n")
    with socket.create_server((up.HOST, port)), pytest.raises(ProcessError, match="cannot serve"):
        up.up_gateway.start(tmp_path, [], "", up.free_port, "")
    with pytest.raises(ProcessError, match="starting"):
        up.up_gateway.start(tmp_path, [], "", up.free_port, "")


@pytest.mark.parametrize("text", ["my plans\n", ""])
def test_the_files_of_the_user_in_the_state_directory_are_kept(tmp_path, monkeypatch, text):
    (tmp_path / "client").mkdir()
    files = [tmp_path / name for name in ("planned", "unowned", "client/notes.txt")]
    for file in files:
        file.write_text(text)
    assert str(invoke(tmp_path, monkeypatch, "--meta", 1)) == "starting"
    assert not (tmp_path / up.UNOWNED_FILE).exists() or os.geteuid()
    assert len(up_plan.save(tmp_path, 0, 0)) == 4
    assert [file.read_text() for file in files] == [text] * 3


def test_a_file_that_a_new_member_would_replace_is_refused(tmp_path, monkeypatch):
    (tmp_path / "client").mkdir()
    (tmp_path / "client/map").write_text("mine")
    assert "would overwrite" in str(invoke(tmp_path, monkeypatch))
    assert [path.name for path in tmp_path.iterdir()] == ["client"]


def write_metrics(state):
    """Write the Prometheus files; return the configuration's path and a node's address."""
    (state / "meta1").mkdir(exist_ok=True)
    (state / "meta1/cfs.toml").touch()
    addresses = up_metrics.Addresses(state, up.free_port)
    chosen = addresses.choose(["meta1"])
    return addresses.write()[0].partition("=")[2], chosen


@pytest.mark.parametrize("is_edit", [False, True])
@pytest.mark.parametrize("name", [up_metrics.CONFIGURATION, up_metrics.RULES, up_metrics.TARGETS])
def test_the_prometheus_files_of_the_user_are_kept(tmp_path, name, is_edit):
    if is_edit:
        write_metrics(tmp_path)
    (tmp_path / name).write_text("mine")
    first = write_metrics(tmp_path)
    assert first[0] == str(tmp_path / "cfs-metrics/prometheus.yml")
    assert write_metrics(tmp_path) == first
    assert (tmp_path / name).read_text() == "mine"


def test_the_prometheus_files_of_an_earlier_release_are_renewed_in_place(tmp_path):
    first, rules = write_metrics(tmp_path), tmp_path / up_metrics.RULES
    current = rules.read_text()
    rules.write_text(current.splitlines()[0])
    assert write_metrics(tmp_path) == first
    assert (first[0], rules.read_text()) == (str(tmp_path / "prometheus.yml"), current)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_and_the_owner_are_told_how_to_return_the_files(tmp_path, monkeypatch):
    for name in ("admin", "storage1"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "cfs.toml").touch()
    os.chown(tmp_path, 1234, 1234)  # a cluster of root in a user's directory
    assert up_state.ownership_warnings(tmp_path) == []
    os.chown(tmp_path / "admin", 1234, 1234)
    (warning,) = up_state.ownership_warnings(tmp_path)
    assert f"chown -R 1234 {tmp_path}/admin {tmp_path}/storage1'" in warning
    monkeypatch.setattr(os, "geteuid", lambda: 1234)
    monkeypatch.setattr(os, "access", lambda path, _: path.name != "map")
    assert up_state.ownership_warnings(tmp_path) == []
    (tmp_path / "storage1/map").touch()
    assert "root has left files" in up_state.ownership_warnings(tmp_path)[0]


def status_of(health, **states):
    nodes = [SimpleNamespace(name=n, state=state, heartbeat=None) for n, state in states.items()]
    return SimpleNamespace(health=health, nodes=nodes, problem_kinds=(), summary=("no storage",))


@pytest.mark.parametrize(
    ("health", "old", "new", "expected"),
    [
        ("ok", "in", "in", True),
        ("degraded", "in", "in", False),
        ("degraded", "in", "down", False),
        ("degraded", "down", "joining", False),
        ("degraded", "down", "in", True),
        ("degraded", "out", "in", True),
        ("down", "down", "in", False),
    ],
)
def test_a_new_node_does_not_wait_for_the_repair_of_a_failed_one(health, old, new, expected):
    status = status_of(health, storage1=old, storage2=new)
    assert up_plan.is_ready(status, [("storage", "storage2")]) == expected
    assert up_plan.is_ready(status, []) == (health != "down")


def test_only_a_taken_name_means_a_lost_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(up, "_join", Mock(side_effect=Refused("foreign disk")))
    with pytest.raises(Refused, match="foreign disk"):
        up._add_node(tmp_path, "storage", "storage1")
    (tmp_path / "storage1/disk").mkdir(parents=True)
    monkeypatch.setattr(up, "_join", Mock(side_effect=Refused("taken", reason="name")))
    assert not up._add_node(tmp_path, "storage", "storage1")
    assert (tmp_path / "storage1/disk").exists()


def test_the_disks_of_an_interrupted_first_run_are_used_by_the_next(tmp_path, monkeypatch):
    state, join = tmp_path / "state", Mock()
    monkeypatch.setattr(up, "_join", join)
    for disk in (tmp_path / "a", tmp_path / "b"):  # the last command counts
        disk.mkdir()
        assert str(invoke(state, monkeypatch, "--disk", disk)) == "starting"
        assert str(invoke(state, monkeypatch)) == "starting"
        up._add_node(state, "storage", "storage1")
        join.assert_called_with(state, "storage", "storage1", (disk,))
    up._add_node(state, "storage", "storage2")
    join.assert_called_with(state, "storage", "storage2", ())


def test_the_state_and_the_mount_point_are_no_disks(tmp_path):
    for name in ("a", "b", "mnt", "state"):
        (tmp_path / name).mkdir()
    found = up_disks.found_in(tmp_path, tmp_path / "state/storage1", tmp_path / "mnt")
    assert [disk.name for disk in found] == ["a", "b"]
    found = up_disks.found_in(tmp_path, tmp_path / "a/state/storage1", tmp_path / "b/mnt")
    assert len(found) == 4
    up_disks.require_outside(tmp_path / "state/mnt", [tmp_path / "state", tmp_path / "state/mnt2"])


@pytest.mark.parametrize("words", ["--state mnt", "--disk mnt"])
def test_a_mount_that_would_hide_the_data_is_refused(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mnt").mkdir()
    app = typer.Typer()
    app.command()(up.up)
    assert "would hide" in str(CliRunner().invoke(app, words.split()).exception)
    assert list(tmp_path.rglob("*")) == [tmp_path / "mnt"]


def test_a_new_plain_directory_among_the_disks_is_skipped(tmp_path, monkeypatch, capsys):
    def check(storage, disk):
        add_disk._check_new(disk, [], storage, unmounted=False)

    storage, new = tmp_path / "storage1", tmp_path / "disks/new"
    for path in (storage, new):
        path.mkdir(parents=True)
    (storage / "cfs.toml").touch()
    monkeypatch.setattr(up_disks, "add_disk", check)
    assert up_disks.found_in(new.parent, storage) == []
    assert f"add-disk --dir {storage} --disk {new} --unmounted" in capsys.readouterr().err
    monkeypatch.setattr(up_disks, "add_disk", Mock(side_effect=Refused("foreign disk")))
    with pytest.raises(Refused, match="foreign disk"):
        up_disks.found_in(new.parent, storage)


def test_the_port_of_the_running_gateway_does_not_excuse_a_foreign_address(tmp_path):
    (tmp_path / "gateway").mkdir()
    up.processes.claim(tmp_path / "gateway")
    with socket.create_server((up.HOST, 0)) as gateway:
        port = gateway.getsockname()[1]
        (tmp_path / "gateway/s3").write_text(f"{up.HOST}:{port}\n")
        for host in (up.HOST, ""):
            up_gateway.check_s3(tmp_path, f"{host}:{port}")
        with pytest.raises(Refused, match="an address of this machine"):
            up_gateway.check_s3(tmp_path, f"192.0.2.1:{port}")


@pytest.mark.parametrize(
    ("listen", "count"), [(":9000", 1), ("[::]:9000", 1), ("127.0.0.1:9000", 0), ("", 0)]
)
def test_s3_on_all_addresses_is_reported(tmp_path, listen, count):
    (tmp_path / "gateway").mkdir()
    (tmp_path / "gateway/s3").write_text(listen)
    assert len(up_gateway.warnings(tmp_path)) == count


@pytest.mark.parametrize(
    ("name", "answer"),
    [("meta1", DeadlineExceeded("check the network")), ("storage1", status_of("down"))],
)
def test_the_wait_ends_with_the_reason_once_all_nodes_of_a_role_have_exited(
    tmp_path, monkeypatch, name, answer
):
    (tmp_path / name / "log").mkdir(parents=True)
    (tmp_path / name / "cfs.toml").touch()
    (tmp_path / name / up.OUTPUT_FILE).write_text("cfs: the reason\n")
    monkeypatch.setattr(up, "fetch", Mock(side_effect=[answer, answer, status_of("ok")]))
    with pytest.raises(DeadlineExceeded, match=f"{name} is not running.*the reason"):
        up._until_ready(tmp_path, [])
    up.processes.claim(tmp_path / name)
    up._until_ready(tmp_path, [])


def test_the_status_is_not_settled_while_it_counts_an_exited_node(tmp_path, monkeypatch):
    answers = [status_of("ok", storage1="in"), status_of("down", storage1="down")]
    monkeypatch.setattr(up, "fetch", Mock(side_effect=answers))
    monkeypatch.setattr(up, "SETTLE_S", 0)
    monkeypatch.setattr(up_disks, "awaits_mirror", lambda *_: False)
    assert up._settled_status(tmp_path, ["storage1"], 0).health == "down"


@pytest.mark.parametrize("health", ["down", "degraded"])
def test_a_cluster_that_is_down_is_not_tested_and_fails_the_command(tmp_path, monkeypatch, health):
    status, steps = status_of(health), Mock()
    status.map = SimpleNamespace(follows="")
    for step in ("remember", "_mount", "_report", "smoke_test"):
        monkeypatch.setattr(up, step, getattr(steps, step))
    for step in ("_start_cluster", "unapplied_options"):
        monkeypatch.setattr(up, step, lambda *_, **__: [])
    monkeypatch.setattr(up, "_settled_status", lambda *_: status)
    app = typer.Typer()
    app.command()(up.up)
    done = CliRunner().invoke(app, ["--state", f"{tmp_path}/s", "--mount", f"{tmp_path}/m"])
    assert steps._report.called
    assert steps.smoke_test.called == (done.exception is None) == (health != "down")


@pytest.mark.parametrize(
    ("path", "network", "expected"),
    [("/", "127.0.0.0/8", True), ("/", "::/0", False), ("/a", "127.0.0.1/32", False)],
)
def test_the_nfs_command_is_printed_only_for_an_export(
    tmp_path, monkeypatch, path, network, expected
):
    reply = SimpleNamespace(exports=[SimpleNamespace(path=path, network=network)])
    monkeypatch.setattr(up_gateway, "call_admin", lambda *_: reply)
    assert ("sudo mount" in up_gateway._nfs_hint(tmp_path, 2049)) == expected


@pytest.mark.parametrize(("user", "share"), [("root", "cfs"), ("ann", "cfs"), ("root", "other")])
def test_the_smb_password_is_printed_only_while_it_works(tmp_path, monkeypatch, user, share):
    (tmp_path / "admin").mkdir()
    (tmp_path / up_smb.PASSWORD_FILE).write_text("secret\n")
    reply = SimpleNamespace(
        users=[SimpleNamespace(name=user)], shares=[SimpleNamespace(name=share)]
    )
    monkeypatch.setattr(up_smb, "call_admin", lambda *_: reply)
    hint = up_smb.mount_hint(tmp_path, up.HOST, 445)
    assert ("password=secret //" in hint) == ((user, share) == ("root", "cfs"))
    assert (tmp_path / up_smb.PASSWORD_FILE).read_text() == "secret\n"


@pytest.mark.parametrize("protocol", ["nfs", "smb"])
def test_another_program_at_a_saved_port_is_not_taken_for_the_gateway(
    tmp_path, monkeypatch, protocol
):
    (tmp_path / up_gateway.NAME).mkdir()
    monkeypatch.setattr(up_gateway, "RELEASE_S", 0)
    with socket.create_server((up.HOST, 0)) as other:
        port = other.getsockname()[1]
        (tmp_path / up_gateway.NAME / up_gateway.PORTS_FILE).write_text(f'{{"{protocol}": {port}}}')
        with pytest.raises(ProcessError, match=f"{protocol.upper()} at .*:{port}: end"):
            up_gateway.start(tmp_path, (), "", int, "")


@pytest.mark.parametrize(
    "text",
    ['{"nfs": 1,}', '{"nfs": 70000}', '{"nsf": 1}', '{"nfs": 1, "smb": 1}', '{"smb": 9000}', ""],
)
def test_an_unusable_file_of_ports_is_refused_by_name(tmp_path, text):
    (tmp_path / up_gateway.NAME).mkdir()
    (tmp_path / up_gateway.NAME / up_gateway.PORTS_FILE).write_text(text)
    with pytest.raises(Refused, match=up_gateway.PORTS_FILE):
        up_gateway.start(tmp_path, (), ":9000", int, "")


@pytest.mark.parametrize(
    ("text", "restarts"),
    [
        ('\ufeff{"smb": 2, "nfs": 1}\r\n', False),
        ('{"nfs": 3, "smb": 2}', True),
        ('{"nfs": 2, "smb": 1}', True),
        ('{"smb": 2}', True),
        ("{}", True),
    ],
)
def test_the_gateway_restarts_only_for_edited_ports(tmp_path, monkeypatch, text, restarts):
    (tmp_path / up_gateway.NAME).mkdir()
    (tmp_path / up_gateway.NAME / up_gateway.PORTS_FILE).write_text(text)
    words = b"cfs serve gateway --nfs --nfs-listen 127.0.0.1:1 --smb --smb-listen 127.0.0.1:2"
    processes = Mock(running=lambda _: 7, command_lines=lambda: [(6, []), (7, words.split())])
    monkeypatch.setattr(up_gateway, "processes", processes)
    monkeypatch.setattr(up_gateway, "_nfs_hint", Mock())
    monkeypatch.setattr(up_smb, "mount_hint", Mock())
    up_gateway.start(tmp_path, (), "", int, "")
    assert processes.stop.called == restarts


def test_the_mount_commands_are_printed_if_the_cluster_does_not_answer(tmp_path, monkeypatch):
    def fail(*_):
        raise DeadlineExceeded("no leader")

    for module in (up_gateway, up_smb):
        monkeypatch.setattr(module, "call_admin", fail)
    assert "sudo mount -t nfs" in up_gateway._nfs_hint(tmp_path, 2049)
    assert "sudo mount -t cifs" in up_smb.mount_hint(tmp_path, up.HOST, 445)


@pytest.mark.parametrize(("count", "warnings"), [(-4, 1), (1, 1), (2, 0), (3, 0)])
def test_a_count_below_the_existing_nodes_causes_a_warning(count, warnings):
    nodes = [("meta", "meta1"), ("storage", "storage1"), ("storage", "storage2")]
    assert len(up_plan.unapplied_counts(nodes, {"meta": 1, "storage": count})) == warnings


@pytest.mark.parametrize(
    ("metas", "counted", "expected"),
    [
        (3, [], ["storage2"]),
        (1, [], ["meta4", "storage2"]),
        (3, ["storage"], ["storage1", "storage2"]),
    ],
)
def test_a_removed_node_returns_only_on_request_or_after_a_recovery(
    tmp_path, monkeypatch, metas, counted, expected
):
    wanted = up_plan.save(tmp_path, 4, 2)
    rows = [SimpleNamespace(role=r, name=n, is_meta_node=r == "meta") for r, n in wanted[:-1]]
    reply = SimpleNamespace(certificates=rows, map=SimpleNamespace(nodes=rows[:metas]))
    for call in ("call_admin", "fetch"):
        monkeypatch.setattr(up_plan, call, lambda *_: reply)
    assert [name for _, name in up_plan.without_deleted(tmp_path, wanted[3:], counted)] == expected
    assert [name for _, name in up_plan.save(tmp_path, 0, 0)[3:]] == expected


@pytest.mark.parametrize(("state", "expected"), [("a b'c", "a b'c"), ("~/a b", "/home/ann/a b")])
def test_make_passes_the_state_as_one_word(state, expected):
    words = ["make", "-sn", "-C", Path(__file__).parents[3], "down", f"STATE={state}"]
    shown = subprocess.check_output([*words, "HOME=/home/ann"], text=True)
    assert shlex.split(shown)[-2:] == ["--state", expected]
