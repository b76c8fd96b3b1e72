"""Tests that work done in the CLI process shows its progress as cluster background jobs do."""

from __future__ import annotations

import json

import pytest

from cfs.cli.output import meter as meter_module
from cfs.cli.output.meter import Meter


def test_text_output_shows_a_progress_bar(capsys: pytest.CaptureFixture[str]) -> None:
    with Meter("backup", unit="records", total=10) as meter:
        meter.advance(10, "group 3")
    assert "100 %, 10 records of 10 records" in " ".join(capsys.readouterr().err.split())


def test_json_output_has_progress_events(capsys: pytest.CaptureFixture[str]) -> None:
    with Meter("backup", unit="records", total=10, as_json=True) as meter:
        meter.advance(10, "group 3")
    events = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [e["event"] for e in events] == ["progress", "end"]
    assert events[-1]["done"] == 10


def test_work_beyond_the_estimate_is_not_shown_as_complete(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restore estimates only the file data, but a backup of small files is mostly metadata."""
    monkeypatch.setattr(meter_module, "EVERY_S", 0)
    with Meter("restore", unit="bytes", total=10, as_json=True) as meter:
        meter.advance(5)
        meter.advance(25)
    events = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [(e["done"], e["total"]) for e in events] == [(0, 10), (5, 10), (30, 0), (30, 30)]
    assert events[2]["eta_s"] is None
