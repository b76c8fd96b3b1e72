"""The admin API's equivalent commands, its manual page, and what it hides from viewers."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import trio
from msgspec import inspect

from cfs.core.api import admin, gateways, root
from cfs.core.api.audit import Actor
from cfs.core.api.cluster import ClusterMap, Profile
from cfs.core.api.workers import WorkerStatus
from cfs.fs.console import launcher
from cfs.fs.console.api import health, operations
from cfs.fs.console.handler import ROUTES
from cfs.fs.console.routing import PREFIX, Call, Input, shell
from cfs.fs.node.processes import ProcessError
from tests.unit.cli.test_manual import accept
from tests.unit.fs.root.test_admin import example

PAGE = Path(__file__).parents[4] / "docs/admin-api.md"


@pytest.mark.parametrize("route", [r for r in ROUTES if r.command], ids=lambda r: r.path)
def test_every_action_has_a_valid_command(route):
    command = route.command(example(inspect.type_info(route.request)))
    is_for_users = route.role in {"user", "anybody"} and command.startswith("aws ")
    assert is_for_users or accept(command)


@pytest.mark.parametrize("name", ["-n $(echo x)", "-'\"\\", "-a\nb'", os.fsdecode(b"-\xe9a")])
def test_a_command_passes_any_name_through_the_shell(name):
    script = "MOUNT='/m n'; cfs() { printf '%s\\0' \"$@\"; }; " + shell("x", name, path=f"/{name}")
    words = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout
    assert os.fsdecode(words).split("\0") == ["x", "--", name, f"/m n/{name}", ""]


def test_the_manual_lists_every_route_under_its_role():
    rows = {line.split()[1]: line for line in PAGE.read_text().splitlines() if line[:2] == "| "}
    for route in ROUTES:
        cell = rows[route.role].split("|")[2 + ("GET", "POST", "PUT").index(route.method)]
        assert f"`{route.path.removeprefix(PREFIX)}`" in cell


def status_with(**fields):
    cluster_map = ClusterMap(
        epoch=1,
        cluster_id=b"",
        name="c",
        site=0,
        shard_count=1,
        profile=Profile(1, 0),
        key_version=1,
        nodes=(),
        groups=(),
        placement=(),
    )
    totals = {"logical_bytes": 0, "inodes": 0, "inline_bytes": 0}
    return root.Status(map=cluster_map, leader=1, nodes=(), health="ok", **totals, **fields)


def test_a_cause_is_one_line_with_the_severity_of_its_worst_effect():
    status = status_with(
        problems=("a disk failed", "data is lost", "a note"),
        problem_kinds=("disk_complaint", "data_unreadable", "device_shared"),
        causes=("a disk failed; meanwhile data is lost", "a note"),
        cause_kinds=("disk_complaint", "device_shared"),
    )
    cluster = Mock(status=AsyncMock(return_value=status))
    call = Call(cluster=cluster, token=Mock(role="operator"), secret="", actor=Actor())
    reply = trio.run(health.get_status, call, Input())
    assert [(each.message, each.severity) for each in reply.causes] == [
        ("a disk failed; meanwhile data is lost", "critical"),
        ("a note", "info"),
    ]
    assert len(reply.problems) == 3


@pytest.mark.parametrize(("role", "mentions"), [("viewer", 0), ("operator", 11)])
def test_error_messages_with_file_names_are_hidden_from_viewers(role, mentions):
    text = "cannot read /payroll"
    service = gateways.ServiceReport(protocol="smb", listen="", error=text)
    status = status_with(
        problems=(text, text),
        problem_kinds=("job_failed", "of_a_later_release"),
        causes=(text, f"{text}; meanwhile"),
        cause_kinds=("job_failed", "of_a_later_release"),
        workers=(WorkerStatus(name="w", node="n", state=text, last_error=text),),
        gateways=(gateways.GatewayStatus(name="g", state="up", services=(service,), error=text),),
    )
    job = msgspec.structs.replace(
        example(inspect.type_info(admin.Job)),
        spec={"path": text},
        result={"path": text},
        message=text,
        last_error=text,
    )
    cluster = Mock(
        status=AsyncMock(return_value=status), command=AsyncMock(return_value=Mock(jobs=[job]))
    )
    call = Call(cluster=cluster, token=Mock(role=role), secret="", actor=Actor())
    replies = [trio.run(run, call, Input()) for run in (health.get_status, operations.list_jobs)]
    assert msgspec.json.encode(replies).count(b"payroll") == mentions


def test_an_operator_controls_jobs_that_others_started():
    job = msgspec.structs.replace(example(inspect.type_info(admin.Job)), started_by="cluster")
    cluster = Mock(command=AsyncMock(return_value=Mock(job=job)))
    call = Call(cluster=cluster, token=Mock(role="operator"), secret="", actor=Actor())
    trio.run(operations.control_job, call, operations.JobChange(id=job.id, action="pause"))
    assert cluster.command.call_args.args[0] == admin.JobControl(id=job.id, action="pause")


def test_no_link_leads_to_a_port_that_the_console_has_not_bound(tmp_path):
    run = launcher.run_directory(tmp_path)
    launcher.LocalTokens.create(run)
    launcher.publish(run, "http://earlier.invalid")
    launcher.claim(run)
    with pytest.raises(ProcessError, match="not listening yet"):
        launcher.ensure_running(tmp_path)
