"""`cfs down` waits for unstored data, and reports every process and every loss."""

from __future__ import annotations

import fcntl
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cfs.cli import up_foreground, up_state
from cfs.cli.commands import down as command
from cfs.core.errors import CfsError
from cfs.fs.gateway.unstored_query import Unstored
from cfs.fs.node import processes
from cfs.fs.node.configuration import FILE_NAME


@pytest.mark.parametrize("lost", ["", "disk full"])
def test_a_daemon_that_exits_on_unmount_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], lost: str
) -> None:
    running = {"client"}
    (tmp_path / "client").mkdir()
    (tmp_path / "client" / FILE_NAME).touch()
    monkeypatch.setattr(processes, "running", lambda path: 1 if path.name in running else None)
    monkeypatch.setattr(processes, "stop", lambda path, **_: path.name in running)
    monkeypatch.setattr(command.os, "kill", Mock())
    monkeypatch.setattr(processes, "failure", lambda _path: lost)
    monkeypatch.setattr(command, "_mountpoint", lambda _client: tmp_path / "mnt")
    monkeypatch.setattr(command, "clear_dead", lambda _point: None)
    monkeypatch.setattr(command, "detach", lambda _point: running.clear())
    if lost:
        with pytest.raises(CfsError, match="client: disk full"):
            command.down(tmp_path)
    else:
        command.down(tmp_path)
    assert "stopped client" in capsys.readouterr().out
    assert not running


def client_in(state, pid_file="1 -1\n"):
    (client := state / "client").mkdir()
    (client / FILE_NAME).touch()
    (client / processes.PID_FILE).write_text(pid_file)
    return client


@pytest.mark.parametrize(("is_mounted", "has_ended"), [(True, False), (True, True), (False, False)])
def test_the_dead_mount_of_a_killed_daemon_is_a_failure(
    tmp_path, monkeypatch, is_mounted, has_ended
):
    client_in(tmp_path, "1 -1\n" + "ended \n" * has_ended)
    points = [tmp_path / "mnt"] * is_mounted
    monkeypatch.setattr(command, "_mountpoint", lambda _client: next(iter(points), None))
    monkeypatch.setattr(command, "clear_dead", points.remove)
    fails = is_mounted and not has_ended
    with pytest.raises(CfsError, match="its process was killed") if fails else nullcontext():
        command.down(tmp_path)
    assert not points


@pytest.mark.parametrize("stalls_at", [-1, 50])
@pytest.mark.parametrize("discard", [False, True])
def test_a_daemon_is_awaited_while_it_stores_data(tmp_path, monkeypatch, stalls_at, discard):
    client, clock = client_in(tmp_path), SimpleNamespace(now=0.0)
    (client / "lost+found").mkdir()
    (client / "lost+found/1.tar").touch()

    def unstored(_client):  # the kernel passes on its pages first
        left = min(10 * clock.now, max(stalls_at, 0, 400 - clock.now))
        return Unstored(size=int(left) << 20, count=1, files=(b"big",))

    def has_exited(_client, _pid, wait_s):
        clock.now += wait_s
        return not unstored(client).size

    monkeypatch.setattr(command, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(command.os, "kill", Mock())
    monkeypatch.setattr(command, "query_unstored", unstored)
    monkeypatch.setattr(command, "give_up", Mock(side_effect=unstored))
    monkeypatch.setattr(processes, "running", lambda path: 1 if path == client else None)
    monkeypatch.setattr(processes, "has_exited", has_exited)
    monkeypatch.setattr(processes, "stop", Mock())
    message = r"discarded 50 MiB of 1 file \(big\) .* holds archives"
    message = message if discard else "keeps running, because 50 MiB of 1 file"
    with pytest.raises(CfsError, match=message) if stalls_at > 0 else nullcontext():
        command.stop_cluster(tmp_path, as_json=False, discard=discard)
    assert command.give_up.called == (discard and stalls_at > 0)
    assert 400 <= clock.now < 420


def test_a_path_without_a_cluster_and_a_remaining_mount_are_named(tmp_path, monkeypatch, capsys):
    command.down(tmp_path / "typo")
    assert "holds no cluster" in capsys.readouterr().err
    assert not (tmp_path / "typo").exists()
    client_in(tmp_path).rename(tmp_path / "laptop")
    command.down(tmp_path)
    assert not capsys.readouterr().err
    monkeypatch.setattr(command, "_mountpoint", lambda _client: tmp_path / "second")
    command.down(tmp_path)
    assert "second is still mounted" in capsys.readouterr().err


def test_a_cluster_in_another_container_is_not_called_stopped(tmp_path):
    with (client_in(tmp_path) / processes.PID_FILE).open() as claimed:
        fcntl.flock(claimed, fcntl.LOCK_EX)
        with pytest.raises(CfsError, match="another container"):
            command.down(tmp_path)
    command.down(tmp_path)


def test_a_start_in_progress_comes_first(tmp_path, monkeypatch):
    client_in(tmp_path)
    monkeypatch.setattr(up_state, "TURN_S", 0.2)
    with up_state.locked(tmp_path), pytest.raises(CfsError, match="another cfs up"):
        command.down(tmp_path)


@pytest.mark.parametrize("was_running", [False, True])
def test_a_failed_start_in_the_foreground_stops_only_its_own_cluster(
    tmp_path, monkeypatch, was_running
):
    client_in(tmp_path)
    monkeypatch.setattr(processes, "running", lambda _path: 1 if was_running else None)
    monkeypatch.setattr(up_foreground.signal, "signal", Mock())
    with pytest.raises(CfsError):
        up_foreground.run(tmp_path, Mock(side_effect=CfsError("a bad key")), stop := Mock())
    assert stop.called != was_running
