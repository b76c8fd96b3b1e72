"""Administrative commands for join tokens and for the certificates of members."""

from __future__ import annotations

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.volumes import DEFAULT_NAME, DEFAULT_SCOPE, WHOLE_CLUSTER, Scope
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.ids import DEFAULT_VOLUME
from cfs.core.root import commands, records, volumes
from cfs.core.root.map import read_map
from cfs.core.root.records import CertificateRecord, TokenRecord
from cfs.fs.root.cluster.keys.admission import KEPT_MS
from cfs.fs.root.cluster.nodes import find_node
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.net.ports import Entropy, WallClock
from cfs.net.token import TOKEN_VALID_S, issue_token

TOKEN_VALID_S_MAX = 30 * 86_400


class EnrolmentCommands:
    """Issues and revokes join tokens, and lists and revokes certificates, on the root leader."""

    def __init__(
        self, *, replica: RootReplica, vault: Vault, clock: WallClock, entropy: Entropy
    ) -> None:
        self._replica = replica
        self._vault = vault
        self._clock = clock
        self._entropy = entropy
        self.table: Table = {
            admin.TokenCreate: self._token_create,
            admin.TokenRevoke: self._token_revoke,
            admin.TokenList: self._token_list,
            admin.CertificateList: self._certificate_list,
            admin.Revoke: self._revoke,
        }

    # --- tokens

    async def _token_create(self, request: admin.TokenCreate, _by: str) -> admin.Token:
        role = request.role
        if role not in tuple(Role) or role == Role.ENROL:
            raise Malformed(
                f"{role!r} is not a role: use meta, storage, client, reader, gateway or admin"
            )
        if role == Role.PROVISIONER:
            raise Malformed("a provisioner does not join: create its token with a --name")
        if role == Role.SITE:
            levels.require(levels.SITES, self._replica.require().level, "a second site")
        scope = self._scope_of(request)
        valid_s = TOKEN_VALID_S if request.valid_s is None else request.valid_s
        if not 0 < valid_s <= TOKEN_VALID_S_MAX:
            raise Malformed(f"a token is valid for 1 to {TOKEN_VALID_S_MAX} seconds")
        metas = [
            r.node
            for r in self._replica.nodes()
            if r.node.is_meta_node and r.node.state != NodeState.OUT
        ]
        now_ms = self._replica.latest_ms()
        token = issue_token(
            self._vault.authority(self._replica.state),
            role=role,
            addresses=tuple((n.host, n.port) for n in metas),
            now_s=now_ms // 1000,
            entropy=self._entropy,
            valid_s=valid_s,
        )
        await self._replica.propose(
            commands.MintToken(
                token_id=token.token_id,
                role=role,
                expires_ms=token.expires_s * 1000,
                serial=token.identity.subject.serial,
                now_ms=max(1, self._replica.earliest_ms()),
                scope=scope,
            )
        )
        return admin.Token(
            token=token.encode(),
            token_id=token.token_id.hex(),
            expires_ms=token.expires_s * 1000,
        )

    def _scope_of(self, request: admin.TokenCreate) -> Scope:
        """Return the scope of a new member. Raises Malformed, NotFound, Refused."""
        role, name, level = request.role, request.volume, self._replica.require().level
        if not name and not request.all_volumes:
            serves_all = role == Role.GATEWAY and level >= levels.VOLUMES
            return WHOLE_CLUSTER if serves_all else DEFAULT_SCOPE
        levels.require(levels.VOLUMES, level, "a token for volumes")
        if name and request.all_volumes:
            raise Malformed("a token is for one volume or for all: give only one of the options")
        if role == Role.GATEWAY and name in ("", DEFAULT_NAME):
            return DEFAULT_SCOPE if name else WHOLE_CLUSTER
        if role not in (Role.CLIENT, Role.READER):
            raise Malformed(
                f"the role {role} cannot be limited to a volume: use the role client or reader"
            )
        if request.all_volumes:
            return WHOLE_CLUSTER
        if name == DEFAULT_NAME:
            return Scope(DEFAULT_VOLUME, tenant=True)
        return Scope(volumes.require(self._replica.state, name).number, tenant=True)

    def _shown(self, scope: Scope) -> str:
        """Return a scope as listings show it."""
        if not scope.tenant:
            return "*" if scope == WHOLE_CLUSTER else ""
        if scope.volume == DEFAULT_VOLUME:
            return DEFAULT_NAME
        volume = volumes.find(self._replica.state, scope.volume)
        return "(removed)" if volume is None else volume.name

    async def _token_revoke(self, request: admin.TokenRevoke, _by: str) -> admin.Done:
        token_id = _unhex("token_id", request.token_id)
        await self._replica.propose(commands.RevokeToken(token_id=token_id))
        return admin.Done()

    async def _token_list(self, _request: admin.TokenList, _by: str) -> admin.Tokens:
        tokens = records.get_all(self._replica.state, TokenRecord, records.TOKEN_PREFIX)
        return admin.Tokens(
            tokens=tuple(
                admin.TokenRow(
                    token_id=t.token_id.hex(),
                    role=t.role,
                    expires_ms=t.expires_ms,
                    used=bool(t.used_by),
                    revoked=t.revoked,
                    volume=self._shown(t.scope),
                )
                for t in tokens
            )
        )

    # --- certificates

    async def _certificate_list(
        self, _request: admin.CertificateList, _by: str
    ) -> admin.Certificates:
        return admin.Certificates(
            certificates=tuple(
                admin.CertificateRow(
                    serial=f"{c.serial:x}",
                    role=c.role,
                    name=c.name,
                    node=c.node_id,
                    expires_ms=c.expires_ms,
                    revoked=c.revoked,
                    volume=self._shown(c.scope),
                )
                for c in self._listed()
            )
        )

    def _listed(self) -> list[CertificateRecord]:
        """Return the certificates, without the many that have expired and been superseded."""
        certificates, now_ms = self._certificates(), self._now_ms()
        last: dict[tuple[str, str], int] = {}
        for certificate in certificates:
            last[certificate.role, certificate.name] = max(
                last.get((certificate.role, certificate.name), 0), certificate.expires_ms
            )
        return [c for c in certificates if c.expires_ms >= min(now_ms, last[c.role, c.name])]

    async def _revoke(self, request: admin.Revoke, _by: str) -> admin.Revoked:
        async with self._replica.certificate_lock:
            return await self._revoke_now(request)

    async def _revoke_now(self, request: admin.Revoke) -> admin.Revoked:
        await self._replica.read()
        if request.serial is not None:
            serials: tuple[int, ...] = (int.from_bytes(_unhex("serial", request.serial), "big"),)
            await self._record_unknown(serials[0])
        elif request.node is not None:
            node_id = find_node(self._replica, request.node).node.node_id
            serials = tuple(c.serial for c in self._certificates() if c.node_id == node_id)
        elif request.name and request.role:
            owner = request.name, request.role
            serials = tuple(c.serial for c in self._certificates() if (c.name, c.role) == owner)
        else:
            raise Malformed(f"{'role' if request.name else 'name'} is missing")
        if not serials:
            raise NotFound("no current certificate has that name; see cfs node list")
        self._check_majorities(serials)
        revoked = await self._replica.propose(commands.RevokeCertificates(serials=serials))
        return admin.Revoked(revoked=revoked)

    def _check_majorities(self, serials: tuple[int, ...]) -> None:
        """Raise Refused if a Raft group would permanently lose a majority that still runs."""
        cluster_map = read_map(self._replica.state)
        assert cluster_map is not None
        nodes = {node.node_id: node for node in cluster_map.nodes}
        revoked = {c.serial for c in self._certificates() if c.revoked}
        for group in cluster_map.groups:
            owners = [nodes[nodes[v].parent or v] for v in group.voters if v in nodes]
            valid = [node for node in owners if node.serial not in revoked]
            leaving = [node for node in valid if node.serial in serials]
            is_running = any(node.state in (NodeState.IN, NodeState.DRAINING) for node in leaving)
            if is_running and 2 * (len(valid) - len(leaving)) <= len(group.voters):
                name = leaving[0].name
                raise Refused(
                    f"the metadata would have no majority without {name}, so nothing was revoked: "
                    "add metadata nodes until three are in service (cfs node add), and run this "
                    f"again; if only a copy of {name}'s directory is lost, block its access with a "
                    "firewall and rotate the CA instead (see 'After a theft' in the manual)"
                )

    async def _record_unknown(self, serial: int) -> None:
        """Record an unknown certificate so that it can be revoked.

        Any holder of a CA key can issue such certificates.
        """
        if any(c.serial == serial for c in self._certificates()):
            return
        now_ms = self._now_ms()
        await self._replica.propose(
            commands.IssueCertificate(
                serial=serial,
                role=Role.CLIENT.value,
                name=f"unknown-{serial:x}",
                node_id=0,
                expires_ms=now_ms + KEPT_MS,
                now_ms=max(1, self._replica.earliest_ms() - KEPT_MS),
            )
        )

    def _certificates(self) -> list[CertificateRecord]:
        state = self._replica.state
        return records.get_all(state, CertificateRecord, records.CERTIFICATE_PREFIX)

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def _unhex(name: str, text: str) -> bytes:
    if not text:
        raise Malformed(f"{name} is missing")
    try:
        return bytes.fromhex(text if len(text) % 2 == 0 else "0" + text)
    except ValueError:
        raise Malformed(f"{name} is not hexadecimal: {text!r}") from None
