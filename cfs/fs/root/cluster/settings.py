"""Administrative commands for the cluster settings (`cfs.core.root.settings`)."""

from __future__ import annotations

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import NodeState
from cfs.core.errors import Refused
from cfs.core.place.replicas import REPLICAS_MAX
from cfs.core.root import commands
from cfs.core.root.rates import default_rate
from cfs.core.root.settings import SCALING_RATES, SETTINGS, Unit, level_of, read_settings
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica


class SettingCommands:
    """Lists and changes the cluster settings on the root leader."""

    def __init__(self, replica: RootReplica) -> None:
        self._replica = replica
        self.table: Table = {
            admin.SettingsGet: self._get,
            admin.SettingSet: self._set,
            admin.SettingAuto: self._set_auto,
        }

    async def _get(self, _request: admin.SettingsGet, _by: str) -> admin.Settings:
        return self._settings()

    async def _set(self, request: admin.SettingSet, _by: str) -> admin.Settings:
        name, value = request.name, request.value
        levels.require(level_of(name), self._replica.require().level, f"the setting {name}")
        if name in SETTINGS and SETTINGS[name].unit == Unit.COUNT and value % 1:
            raise Refused(f"{name} cannot be {value:g}; use a whole number")
        if name == "meta_replicas" and value == REPLICAS_MAX:
            self._require_metadata_nodes(REPLICAS_MAX)
        await self._replica.propose(commands.Set(name=name, value=value))
        return self._settings()

    def _require_metadata_nodes(self, count: int) -> None:
        """Raise Refused if `meta_replicas` would rise above the metadata nodes in service."""
        metas = [record.node for record in self._replica.nodes() if record.node.is_meta_node]
        serving = sum(node.state == NodeState.IN for node in metas)
        if serving < count != read_settings(self._replica.state).meta_replicas:
            raise Refused(
                f"meta_replicas cannot be {count} with {serving} metadata nodes in service: start "
                "those that are down, or add machines with cfs node token --role meta"
            )

    async def _set_auto(self, request: admin.SettingAuto, _by: str) -> admin.Settings:
        level = self._replica.require().level
        levels.require(level_of(request.name), level, f"the setting {request.name}")
        await self._replica.propose(commands.Set(name=request.name, value=0, automatic=True))
        return self._settings()

    def _settings(self) -> admin.Settings:
        state = self._replica.state
        values = read_settings(state)
        rates = {name: default_rate(state, name) for name in SCALING_RATES}
        return admin.Settings(
            settings={name: getattr(values, name) for name in SETTINGS},
            scaled={name: rate.total for name, rate in rates.items() if rate.per_node},
            definitions={
                name: admin.SettingDefinition(
                    unit=one.unit.value,
                    low=one.low,
                    high=one.high,
                    level=level_of(name),
                    meaning=one.meaning,
                )
                for name, one in SETTINGS.items()
            },
        )
