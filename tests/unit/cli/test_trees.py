"""The tree comparison reports every difference, and looks up each root only once."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cfs.cli.trees import Change, differences


def test_differences_are_reported_and_the_roots_are_looked_up_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for top in ("old", "new"):
        for number in range(3):
            folder = tmp_path / top / f"d{number}"
            folder.mkdir(parents=True)
            for name in ("same", "other"):
                (folder / name).write_text(name)
                os.utime(folder / name, ns=(1, 1))
    (tmp_path / "old" / "d0" / "other").unlink()
    (tmp_path / "new" / "d1" / "other").write_text("changed")
    (tmp_path / "new" / "d2" / "same").unlink()
    listed: list[str] = []
    plain = os.scandir

    def scandir(path: Path) -> object:
        listed.append(str(path))
        return plain(path)

    before = sorted(Path("/proc/self/fd").iterdir())  # from Python 3.13, this calls scandir
    monkeypatch.setattr(os, "scandir", scandir)
    assert list(differences(tmp_path / "old", tmp_path / "new")) == [
        Change("+", "/d0/other"),
        Change("M", "/d1/other"),
        Change("-", "/d2/same"),
    ]
    assert len(listed) == 8
    assert all(path.startswith("/proc/self/fd/") for path in listed)
    assert sorted(Path("/proc/self/fd").iterdir()) == before


def test_without_removals_only_replaced_names_are_listed_as_removed(tmp_path):
    for name in ("old/only", "old/replaced", "new"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "new/replaced").touch()
    changes = differences(tmp_path / "old", tmp_path / "new", removals=False)
    assert [(c.kind, c.path.strip("/")) for c in changes] == [("-", "replaced"), ("+", "replaced")]
