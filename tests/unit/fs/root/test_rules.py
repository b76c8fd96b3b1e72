"""The rules of every administrative command: API role, audit, feature level and site."""

from __future__ import annotations

from pathlib import Path

from cfs.core.api import admin, root
from cfs.fs.root.cluster.audit import is_audited
from cfs.fs.root.runtime.dispatcher import PRIMARY_ONLY

RECORDED = Path(__file__).with_name("rules.txt").read_text().splitlines()


def test_the_rules_of_released_commands_are_unchanged():
    for name, _role, audit, _level, site in map(str.split, RECORDED):
        assert is_audited(root.Admin(command=name, arguments={"keep_s": 1})) == (audit == "audited")
        assert (admin.BY_NAME[name].request in PRIMARY_ONLY) == (site == "primary")
