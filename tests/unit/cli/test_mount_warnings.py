"""Tests that `cfs mount` warns if the locks of a mount will not exclude other mounts."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from cfs.cli.commands import mount
from cfs.cli.mount_options import View


@pytest.mark.parametrize(
    ("option", "configured", "warns"),
    [("pyfuse3", "kernel", True), ("", "pyfuse3", True), ("kernel", "pyfuse3", False)],
)
def test_only_the_pyfuse3_binding_causes_a_warning(
    monkeypatch, capsys, tmp_path: Path, option: str, configured: str, *, warns: bool
) -> None:
    configuration = SimpleNamespace(client=SimpleNamespace(binding=configured))
    monkeypatch.setattr(mount, "_has_recovered", lambda *_: False)
    monkeypatch.setattr(mount, "check_configuration", lambda *_: configuration)
    monkeypatch.setattr(mount.processes, "start", lambda *_, **_options: 1)
    monkeypatch.setattr(mount, "device_of", lambda _point: 1)
    monkeypatch.setattr(mount, "probe_mount", lambda *_: 0)
    mount.start(tmp_path, tmp_path, View(), binding=option)
    output = capsys.readouterr()
    assert (f"locks on {tmp_path} do not exclude other mounts" in output.err) == warns
    assert not output.out
