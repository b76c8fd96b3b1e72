"""Tests `cfs admin upgrade finish` right after a node was started."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

from msgspec.structs import replace

from cfs.cli import waiting
from cfs.cli.commands import upgrade
from cfs.core.api import admin


def upgrade_state(level: int, *away: str) -> admin.UpgradeProgress:
    return admin.UpgradeProgress(level=level, newest=3, older=(), away=away, mounts=(), behind=())


def test_a_node_that_is_starting_is_waited_for() -> None:
    answers = [
        upgrade_state(1, "a-disk"),
        upgrade_state(1, "a-disk"),
        upgrade_state(1),
        upgrade_state(3),
        upgrade_state(3),
    ]
    ask = mock.Mock(side_effect=answers)
    with mock.patch.object(upgrade, "call_admin", ask), mock.patch.object(waiting, "PAUSE_S", 0):
        assert upgrade.raise_level(Path("admin")).level == 3
    assert ask.call_args_list[3].args[1] == admin.UpgradeFinish()


def test_a_client_that_has_yet_to_reach_a_restarted_node_is_waited_for() -> None:
    silent = replace(upgrade_state(1), silent=("laptop (session 7)",))
    ask = mock.Mock(side_effect=[silent, upgrade_state(1), upgrade_state(3), upgrade_state(3)])
    with mock.patch.object(upgrade, "call_admin", ask), mock.patch.object(waiting, "PAUSE_S", 0):
        upgrade.raise_level(Path("admin"))
    assert ask.call_args_list[2].args[1] == admin.UpgradeFinish()


def test_the_cluster_decides_about_a_node_that_stays_offline() -> None:
    ask = mock.Mock(return_value=upgrade_state(1, "a-disk"))
    with mock.patch.multiple(upgrade, call_admin=ask, STARTING_S=0):
        upgrade.raise_level(Path("admin"))
    assert ask.call_args_list[1].args[1] == admin.UpgradeFinish()
