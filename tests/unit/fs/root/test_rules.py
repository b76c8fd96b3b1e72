"""The rules of every administrative command: API role, audit, feature level and site."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec import inspect

from cfs.core.api import admin
from cfs.core.errors import Refused
from cfs.core.root import sites
from cfs.fs.console.routing import Call
from cfs.fs.root.runtime.dispatcher import AdminCommands
from tests.unit.fs.root.test_admin import example

RECORDED = Path(__file__).with_name("rules.txt").read_text().splitlines()


def test_the_rules_of_released_commands_are_unchanged():
    for line in RECORDED:
        rules = admin.BY_NAME[line.split()[0]].request.RULES
        audit = "audited" if rules.audited else "query"
        site = "primary" if rules.primary_only else "anywhere"
        assert f"{rules.name} {rules.role} {audit} level={rules.level} {site}" == line


def is_refused(run, request):
    try:
        trio.run(run, request)
    except Refused:
        return True
    return False


@pytest.mark.parametrize("command", admin.COMMANDS, ids=lambda command: command.name)
def test_the_rules_are_enforced(command, monkeypatch):
    request, rules = example(inspect.type_info(command.request)), command.request.RULES
    for level, primary in ((rules.level, ""), (rules.level - 1, ""), (rules.level, "home")):
        monkeypatch.setattr(sites, "follows", lambda _state, name=primary: name)
        replica, handler = Mock(read=AsyncMock()), AsyncMock()
        replica.require.return_value.level = level
        commands = AdminCommands(replica)
        commands.register({command.request: handler})
        refused = level < rules.level or bool(primary and rules.primary_only)
        assert (is_refused(commands.answer, request), handler.called) == (refused, not refused)
    for rank, role in enumerate(admin.API_ROLES):
        call = Call(cluster=AsyncMock(), token=Mock(role=role), secret="", actor=Mock())
        assert is_refused(call.command, request) == (rank < admin.API_ROLES.index(rules.role))
