"""Tests that `cfs quota set` says why its job waits."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import trio
from trio.testing import MockClock

from cfs.cli.commands import jobs


def test_each_error_of_a_running_quota_job_is_printed_once(monkeypatch, capsys):
    async def serve(*, task_status):
        task_status.started()

    states = (("running", ""), ("running", "laptop"), ("running", "laptop"), ("done", ""))
    replies = [
        SimpleNamespace(job=SimpleNamespace(kind="quota", state=state, last_error=error, done=0))
        for state, error in states
    ]
    process = AsyncMock(pool=SimpleNamespace(run=serve))
    monkeypatch.setattr("cfs.fs.node.process.Process", lambda _directory: process)
    monkeypatch.setattr(jobs.admin, "unpack", Mock(side_effect=replies))
    trio.run(jobs._follow, Path(), 1, Mock(), clock=MockClock(autojump_threshold=0))
    assert capsys.readouterr().err == "! the job keeps trying after this error: laptop\n"
