"""The provisioners, the volumes that each may use, and their tokens.

Pods lose their disks, so a provisioner does not join and renew like other members. Its token holds
a long-lived certificate that any number of processes can use, and that can be revoked as usual.

The table is one secret of the root group: a msgpack array [1, [`Grant`, ...]]. Each site has its
own, and a full backup does not save it, because certificates are valid in only one cluster.
"""

from __future__ import annotations

import errno
from typing import NamedTuple

import msgspec

from cfs.core import levels
from cfs.core.api import admin, claims
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.volumes import DEFAULT_NAME, DEFAULT_SCOPE, Phase, Scope
from cfs.core.errors import FsError, Malformed, NotFound, Refused
from cfs.core.formats import Format
from cfs.core.ids import DEFAULT_VOLUME, ROOT_INO
from cfs.core.root import commands, records, volumes
from cfs.core.root.records import CertificateRecord
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.provisioning import kinds
from cfs.fs.root.runtime.feature import Feature
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.net.certificates import AUTHORITY_VALID_S, make_request, new_key, subject_of
from cfs.net.clocks import format_time
from cfs.net.identity import Identity
from cfs.net.token import Token

PROVISIONERS_MAX = 256
VOLUMES_MAX = 64
"""The most volumes of one provisioner. Each new name is compared with the claims of all."""
NAMES_BYTES_MAX = 81
"""The longest names of a provisioner and a volume together, with which ids fit CSI's 128 bytes."""
VALID_S = 365 * 86_400
WARNING_MS = 30 * 86_400_000
_FORMAT = Format("the table of provisioners", "provisioners are refused", (levels.PROVISIONERS,))


class Grant(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The permissions of one provisioner."""

    name: str
    volumes: dict[str, int]
    """The number of each volume by its name, which another volume may get later."""
    serial: int
    """The serial number of the newest token."""


GRANTS = StoredTable("provisioners", list[Grant], _FORMAT, feature="a provisioner")


class Area(NamedTuple):
    """A provisioner's part of one volume."""

    provisioner: str
    volume: str
    number: int
    root: int
    """The root inode of the volume."""

    @property
    def path(self) -> str:
        """The path of the provisioner's directory, from the volume's root."""
        return f"/{claims.TOP}/{self.provisioner}"


class Grants:
    """Creates the tokens of provisioners, and decides which volumes they may use."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._replica = runtime.replica
        self._stored = Stored(GRANTS, runtime.replica, runtime.vault)
        self.feature = Feature(
            tables=[GRANTS],
            commands={admin.ProvisionerToken: self._create_token},
            notes=self._problems,
        )

    def areas(self, provisioner: str = "") -> list[Area]:
        """Return the areas of one provisioner or of all, in the volumes that still exist."""
        areas = []
        for grant in self._stored.get():
            for name, number in grant.volumes.items() if provisioner in ("", grant.name) else ():
                volume = volumes.find(self._replica.state, number)
                if number == DEFAULT_VOLUME:
                    areas.append(Area(grant.name, name, number, ROOT_INO))
                elif volume is not None and volume.phase == Phase.READY:
                    areas.append(Area(grant.name, name, number, volume.root))
        return areas

    def area(self, provisioner: str, volume: str) -> Area:
        """Return a provisioner's area in a volume, or without a name in its first.

        Raises EACCES, or NotFound if the volume was removed.
        """
        granted = next((list(g.volumes) for g in self._stored.get() if g.name == provisioner), [])
        volume = volume or next(iter(granted), "")
        if volume not in granted:
            raise FsError(
                errno.EACCES,
                f"the provisioner {provisioner} may not use the volume {volume!r}, only "
                f"{', '.join(granted) or 'none'}: add it with cfs node token --role provisioner",
            )
        for area in self.areas(provisioner):
            if area.volume == volume:
                return area
        raise NotFound(f"the volume {volume} was removed")

    async def issue(
        self, csr: bytes, role: Role, name: str, valid_s: int, scope: Scope = DEFAULT_SCOPE
    ) -> bytes:
        """Sign and record a certificate. Raises Malformed for an invalid request or name."""
        runtime, replica = self._runtime, self._replica
        now_s = runtime.clock.time_ns() // 10**9
        certificate = runtime.vault.authority(replica.state).issue(
            csr, role=role, name=name, now_s=now_s, valid_s=valid_s, scope=scope
        )
        subject = subject_of(certificate)
        await replica.propose(
            commands.IssueCertificate(
                serial=subject.serial,
                role=role,
                name=name,
                node_id=0,
                expires_ms=subject.not_after_s * 1000,
                now_ms=max(1, replica.earliest_ms() - admission.KEPT_MS),
                scope=scope,
            )
        )
        return certificate

    def _problems(self) -> list[Problem]:
        """Report the provisioners whose newest token will soon stop working, or has."""
        replica = self._replica
        authority, now_ms = replica.cluster().authority, replica.now_ms()
        newest = (self._certificate(grant) for grant in self._stored.get())
        return [
            _token_ending(certificate, is_outdated=certificate.authority != authority)
            for certificate in newest
            if certificate is not None and not certificate.revoked
            if certificate.authority != authority or certificate.expires_ms < now_ms + WARNING_MS
        ]

    def _certificate(self, grant: Grant) -> CertificateRecord | None:
        key = records.long_key(records.CERTIFICATE_PREFIX, grant.serial)
        return records.get(self._replica.state, CertificateRecord, key)

    async def _create_token(self, request: admin.ProvisionerToken, _by: str) -> admin.Token:
        name, valid_s = request.name, VALID_S if request.valid_s is None else request.valid_s
        if not claims.PROVISIONER.fullmatch(name):
            raise Malformed(
                f"{name!r} cannot be the name of a provisioner: use up to 32 lowercase letters, "
                "digits and hyphens"
            )
        if not 0 < valid_s <= AUTHORITY_VALID_S:
            raise Malformed("a provisioner's token is valid for one second to ten years")
        async with self._stored.locked() as grants:  # the lock also keeps the CA unchanged
            others = [grant for grant in grants if grant.name != name]
            if len(others) >= PROVISIONERS_MAX:
                others = self._with_valid_tokens(others)
            if len(others) >= PROVISIONERS_MAX:
                raise Refused(f"the limit of {len(others)} provisioners is reached: revoke some")
            kept = [grant.volumes for grant in grants if grant.name == name and not request.volumes]
            allowed = kept[0] if kept else self._numbers(name, request.volumes or (DEFAULT_NAME,))
            key = new_key()
            certificate = await self.issue(make_request(key), Role.PROVISIONER, name, valid_s)
            identity = Identity(key, certificate, self._replica.cluster().ca_bundle)
            serial = identity.subject.serial
            await self._stored.put([*others, Grant(name=name, volumes=allowed, serial=serial)])
        nodes = (record.node for record in self._replica.nodes())
        metas = tuple(
            (n.host, n.port) for n in nodes if n.is_meta_node and n.state != NodeState.OUT
        )
        token = Token(identity.subject.cluster_id, Role.PROVISIONER, b"", metas, identity)
        return admin.Token(
            token=token.encode(), token_id=f"{serial:x}", expires_ms=token.expires_s * 1000
        )

    def _with_valid_tokens(self, grants: list[Grant]) -> list[Grant]:
        now_ms = self._replica.earliest_ms()
        names = {
            c.name
            for c in admission.certificates(self._replica.state)
            if c.role == Role.PROVISIONER and not c.revoked and c.expires_ms > now_ms
        }
        return [grant for grant in grants if grant.name in names]

    def _numbers(self, provisioner: str, names: tuple[str, ...]) -> dict[str, int]:
        if len(names) > VOLUMES_MAX:
            raise Malformed(f"a provisioner can use up to {VOLUMES_MAX} volumes: name fewer")
        if len(provisioner) + max(map(len, names)) > NAMES_BYTES_MAX:
            raise Malformed(
                f"the names of a provisioner and a volume have at most {NAMES_BYTES_MAX} "
                "characters together: shorten the provisioner's"
            )
        state = self._replica.state
        return {
            name: DEFAULT_VOLUME if name == DEFAULT_NAME else volumes.require(state, name).number
            for name in names
        }


def _token_ending(certificate: CertificateRecord, *, is_outdated: bool) -> Problem:
    until = f"is valid until {format_time(certificate.expires_ms)}"
    return Problem(
        kinds.PROVISIONER_ENDING,
        f"the token of provisioner {certificate.name} "
        f"{'predates a rotation of the CA' if is_outdated else until}: create another with "
        "cfs node token --role provisioner, and put it into the Secret",
    )
