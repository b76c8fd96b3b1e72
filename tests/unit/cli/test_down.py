"""`cfs down` reports every process that it stopped, even one that exits early."""

from __future__ import annotations

from pathlib import Path

import pytest

from cfs.cli.commands import down as command
from cfs.core.errors import CfsError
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
