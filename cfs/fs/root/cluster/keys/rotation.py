"""Administrative commands that rotate the CA and the keys of volumes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from cfs.core.api import admin
from cfs.core.api.volumes import DEFAULT_NAME, Phase
from cfs.core.errors import NotFound, Refused
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, counter_of_key
from cfs.core.kv import Reader
from cfs.core.root import commands, records, restore_hold, sites, volume_keys, volumes
from cfs.core.root.machine import require_renewed_nodes
from cfs.core.root.volume_keys import KEYS_PER_COMMAND
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.net.certificates import Authority
from cfs.net.ports import WallClock


class RotationCommands:
    """Handles the rotation commands on the root leader.

    `check_clients` raises Refused while a client has not followed the last change of the CA.
    """

    def __init__(
        self,
        *,
        replica: RootReplica,
        vault: Vault,
        clock: WallClock,
        check_clients: Callable[[], Awaitable[None]],
    ) -> None:
        self._check_clients = check_clients
        self._replica = replica
        self._vault = vault
        self._clock = clock
        self.table: Table = {
            admin.CaRotate: self._ca_rotate,
            admin.CaSwitch: self._ca_switch,
            admin.CaRetire: self._ca_retire,
            admin.KeyRotate: self._key_rotate,
        }

    async def _ca_rotate(self, request: admin.CaRotate, _by: str) -> admin.Version:
        """Create the next CA and add it to the trust bundle; the current CA still issues."""
        async with self._vault.changing:
            current = self._vault.authority(self._replica.state)
            if current.others and not request.shut_out:  # or each repetition would add a CA
                await self._check_clients()
            following = current.rotated(now_s=self._now_ms() // 1000)
            trusting = Authority(
                key=current.key,
                certificate=current.certificate,
                others=current.others + following.certificate,
            )
            return await self._set_authority(trusting, following)

    async def _ca_switch(self, request: admin.CaSwitch, _by: str) -> admin.Version:
        async with self._vault.changing:
            if not request.shut_out:
                await self._check_clients()
            try:
                following = self._vault.next_authority(self._replica.state)
            except NotFound:
                raise NotFound("another command is rotating the CA: let it finish") from None
            return await self._set_authority(following)

    async def _ca_retire(self, request: admin.CaRetire, _by: str) -> admin.Version:
        async with self._vault.changing:
            current = self._vault.authority(self._replica.state)
            if not current.others:
                require_renewed_nodes(self._replica.state)
                return admin.Version(version=self._replica.cluster().authority)
            if not request.shut_out:
                await self._check_clients()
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

    async def _key_rotate(self, request: admin.KeyRotate, _by: str) -> admin.Rotated:
        number = volume_number(self._replica.state, request.volume)
        first, *others = await rotate_keys(self._replica, self._vault, number)
        return admin.Rotated(version=counter_of_key(first), volumes=len(others))

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def volume_number(state: Reader, name: str) -> int:
    """Return a volume's number, or `ALL_VOLUMES` for an empty name. Raises NotFound, Refused."""
    if name in ("", DEFAULT_NAME):
        return DEFAULT_VOLUME if name else ALL_VOLUMES
    return volumes.require(state, name).number


async def rotate_keys(replica: RootReplica, vault: Vault, number: int) -> list[int]:
    """Add a key to one volume or to all, and return the new versions in order. Raises Refused."""
    async with vault.changing:
        await replica.settle()
        check_no_keys_elsewhere(replica)
        counters, known = records.get_counters(replica.state), volume_keys.versions(replica.state)
        versions = [
            volume_keys.version_after(known[volume.number][-1], counters.least_key)
            for volume in volumes.read_all(replica.state)
            if number in (volume.number, ALL_VOLUMES) and volume.phase != Phase.REMOVING
        ]
        for at in range(0, len(versions), KEYS_PER_COMMAND):
            keys = {v: vault.new_volume_key(v) for v in versions[at : at + KEYS_PER_COMMAND]}
            await replica.propose(commands.RotateKeys(keys=keys))
        if number in (DEFAULT_VOLUME, ALL_VOLUMES):
            version = counters.key_version + 1
            blob = vault.new_volume_key(version)
            await replica.propose(commands.AddVolumeKey(version=version, blob=blob))
            versions.insert(0, version)
    if not versions:
        raise NotFound("the volume was removed meanwhile; see cfs volume list")
    return versions


def check_no_keys_elsewhere(replica: RootReplica) -> None:
    """Raise Refused if the other site may have given out the next key version or volume number."""
    state = replica.state
    site = sites.read_site(state)
    if site is not None and (site.common or site.opening == sites.PromotionPhase.ALONE):
        raise Refused(
            f"{site.peer} may have created a volume or a key since the failover: run "
            "cfs failback first, or abandon that site with cfs site forget"
        )
    if site is not None and site.peer and restore_hold.is_rolled_back(state):
        raise Refused(
            f"{site.peer} may have volume keys that are newer than the restored metadata: run "
            f"{restore_hold.RELEASE} and wait for replication, or run cfs site forget"
        )
    if site is not None and replica.may_be_behind():
        raise Refused(restore_hold.doubt("a new volume or key"))
