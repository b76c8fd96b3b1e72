"""Tests that admin commands follow a background job that the cluster has already started."""

from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from cfs.cli.commands import admin, jobs
from cfs.core.api.admin import JobControl


@pytest.mark.parametrize("words", [["rebalance"], ["profile", "set", "2+1"]])
@pytest.mark.parametrize("state", ["running", "paused", "failed", "done", ""])
def test_an_unfinished_job_is_followed_instead_of_starting_another(monkeypatch, words, state):
    requests, followed, started = [], [], []
    kind = "rebalance" if words == ["rebalance"] else "reencode"
    job = SimpleNamespace(id=7, kind=kind, state=state, started_by="cluster", spec={})
    there = [job] if state else []

    def ask(_directory, request):
        requests.append(request)
        return SimpleNamespace(moves=[1], settings={"move_rate": 5}, scaled={})

    monkeypatch.setattr(admin, "call_admin", ask)
    monkeypatch.setattr(jobs, "call_admin", ask)
    monkeypatch.setattr(admin, "show_plan", lambda _plan: None)
    monkeypatch.setattr(jobs, "fetch_jobs", lambda _directory: there)
    monkeypatch.setattr(admin, "follow", lambda _directory, number, **_: followed.append(number))
    monkeypatch.setattr(admin, "start_and_follow", lambda _d, kind, *_, **__: started.append(kind))
    done = CliRunner().invoke(admin.app, [*words, "--dir", "administrator"])
    assert done.exit_code == 0, done.output
    joins = state in {"running", "paused", "failed"}
    assert (followed, started) == (([7], []) if joins else ([], [kind]))
    resumed = JobControl(id=7, action="resume") in requests
    assert resumed == (state in {"paused", "failed"})
