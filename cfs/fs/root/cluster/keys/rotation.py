"""Administrative commands that rotate the CA and the volume key."""

from __future__ import annotations

from cfs.core.api import admin
from cfs.core.errors import Refused
from cfs.core.kv import Reader
from cfs.core.root import commands, records, restore_hold, sites
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.net.certificates import Authority
from cfs.net.ports import WallClock


class RotationCommands:
    """Handles the rotation commands on the root leader."""

    def __init__(self, *, replica: RootReplica, vault: Vault, clock: WallClock) -> None:
        self._replica = replica
        self._vault = vault
        self._clock = clock
        self.table: Table = {
            admin.CaRotate: self._ca_rotate,
            admin.CaSwitch: self._ca_switch,
            admin.CaRetire: self._ca_retire,
            admin.KeyRotate: self._key_rotate,
        }

    async def _ca_rotate(self, _request: admin.CaRotate, _by: str) -> admin.Version:
        """Create the next CA and add it to the trust bundle; the current CA still issues."""
        async with self._vault.changing:
            current = self._vault.authority(self._replica.state)
            following = current.rotated(now_s=self._now_ms() // 1000)
            trusting = Authority(
                key=current.key,
                certificate=current.certificate,
                others=current.others + following.certificate,
            )
            return await self._set_authority(trusting, following)

    async def _ca_switch(self, _request: admin.CaSwitch, _by: str) -> admin.Version:
        async with self._vault.changing:
            return await self._set_authority(self._vault.next_authority(self._replica.state))

    async def _ca_retire(self, _request: admin.CaRetire, _by: str) -> admin.Version:
        async with self._vault.changing:
            current = self._vault.authority(self._replica.state)
            return await self._set_authority(current.retired())

    async def _set_authority(
        self, authority: Authority, following: Authority | None = None
    ) -> admin.Version:
        wrap = self._vault.wrap_authority
        version = await self._replica.propose(
            commands.RotateAuthority(
                version=self._replica.cluster().authority,
                blob=wrap(authority),
                ca_bundle=authority.bundle,
                next_blob=b"" if following is None else wrap(following, following=True),
            )
        )
        return admin.Version(version=version)

    async def _key_rotate(self, _request: admin.KeyRotate, _by: str) -> admin.Version:
        check_no_keys_elsewhere(self._replica.state)
        async with self._vault.changing:
            version = records.get_counters(self._replica.state).key_version + 1
            blob = self._vault.new_volume_key(version)
            await self._replica.propose(commands.AddVolumeKey(version=version, blob=blob))
        return admin.Version(version=version)

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def check_no_keys_elsewhere(state: Reader) -> None:
    """Raise Refused if the other site may have given out the next key version or volume number."""
    site = sites.read_site(state)
    if site is not None and site.common:
        raise Refused(
            f"{site.peer} may have created a volume key since the failover: run "
            "cfs failback first, or abandon that site with cfs site forget"
        )
    if site is not None and site.peer and restore_hold.is_rolled_back(state):
        raise Refused(
            f"{site.peer} may have volume keys that are newer than the restored metadata: run "
            f"{restore_hold.RELEASE} and wait for replication, or run cfs site forget"
        )
