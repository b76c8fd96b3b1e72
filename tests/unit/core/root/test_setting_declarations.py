"""Everything that follows from the declaration of a cluster setting."""

from __future__ import annotations

from pathlib import Path

import pytest

from cfs.cli import settings_page
from cfs.cli.commands.admin import _parse_setting
from cfs.core import levels
from cfs.core.errors import Refused
from cfs.core.kv import MemoryStore
from cfs.core.root import records
from cfs.core.root.commands import Set
from cfs.core.root.settings import SETTINGS, SettingsRecord, Unit, read_settings, set_setting

RELEASED = {
    "grace_s": (1, 30 * 86_400),
    "share_max": (0, 1),
    "repair_rate": (0, 1 << 40),
    "move_rate": (0, 1 << 40),
    "node_rate": (0, 1 << 40),
    "warn_share": (0, 1),
    "critical_share": (0, 1),
    "uneven_share": (0, 1),
    "groups_per_node": (0, 200),
    "quiet_rate": (0, 1 << 40),
    "site_period_s": (1, 86_400),
    "audit_days": (1, 36_500),
}
WRITTEN = {Unit.SECONDS: ("2m", 120), Unit.RATE: ("1M", 1 << 20), Unit.FRACTION: ("50%", 0.5)}


def test_the_limits_of_released_settings_are_unchanged():
    assert {name: (SETTINGS[name].low, SETTINGS[name].high) for name in RELEASED} == RELEASED


def test_every_field_is_a_setting():
    assert {*SETTINGS, "fixed_rates"} == set(SettingsRecord.__struct_fields__)


@pytest.mark.parametrize("name", SETTINGS)
def test_a_setting_is_parsed_limited_and_stored(name):
    setting, state = SETTINGS[name], MemoryStore()
    records.bump(state, level=levels.newest())
    assert setting.low <= getattr(SettingsRecord(), name) <= setting.high
    text, value = WRITTEN.get(setting.unit, ("3", 3))
    assert _parse_setting(name, text) == value
    for allowed in (setting.low, setting.high):
        set_setting(state, Set(name=name, value=allowed))
        assert getattr(read_settings(state), name) == allowed
    for refused in (setting.low - 1, setting.high + 1, float("nan")):
        with pytest.raises(Refused, match=f"{name} (must be between|cannot be)"):
            set_setting(state, Set(name=name, value=refused))


def test_the_manual_lists_every_setting():
    text = (Path(__file__).parents[4] / settings_page.PAGE).read_text()
    assert text == settings_page.page(text), "run 'make man'"
