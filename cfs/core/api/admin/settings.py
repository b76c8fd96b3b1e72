"""Administrative commands for cluster settings."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Request, Rules


class SettingDefinition(msgspec.Struct, frozen=True, kw_only=True):
    """A setting's unit, limits and meaning, and the feature level from which it can be set."""

    unit: str
    low: float
    high: float
    level: int
    meaning: str


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """All settings that the cluster leader knows, by name."""

    settings: dict[str, int | float]
    scaled: dict[str, int] = {}
    """The limit for the whole cluster of each default rate that has grown with its size."""
    definitions: dict[str, SettingDefinition] = {}
    """Empty if the leader runs an older release."""


class SettingsGet(Request[Settings], frozen=True, kw_only=True):
    """Return the cluster settings."""

    RULES = Rules("settings", role="viewer", audited=False)


class SettingAuto(Request[Settings], frozen=True, kw_only=True):
    """Let a setting follow the size of the cluster again. Raises NotFound, Refused."""

    RULES = Rules("set_auto", level=levels.DISTRIBUTED_JOBS, feature="the value auto")

    name: str


class SettingSet(Request[Settings], frozen=True, kw_only=True):
    """Change a cluster setting. Raises NotFound, and Refused for a value out of bounds."""

    RULES = Rules("set")

    name: str
    value: float
