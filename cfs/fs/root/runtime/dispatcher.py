"""Executes administrative commands on the root Raft leader (`root.admin`).

`cfs.core.api.admin` defines their requests and replies. This module implements the commands for
tokens, nodes, certificates and garbage collection. Other modules supply theirs as a `Table`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, cast

import msgspec

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.place import domains
from cfs.core.root import commands, records, rounds, sites
from cfs.core.root.processes import require_node
from cfs.core.root.records import CertificateRecord, NodeRecord, TokenRecord
from cfs.fs.root.cluster.keys.admission import KEPT_MS
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.net.certificates import Authority
from cfs.net.ports import Entropy, WallClock
from cfs.net.token import TOKEN_VALID_S, issue_token

TOKEN_VALID_S_MAX = 30 * 86_400
_SETTABLE = (NodeState.IN, NodeState.DRAINING, NodeState.OUT)

Run = Callable[[Any, str], Awaitable[msgspec.Struct]]
"""A command handler: takes the request and the administrator's name, returns the reply."""
Table = Mapping[type[admin.Request[Any]], Run]
"""The handlers of administrative commands, by request type.

A test checks each against its command's definition.
"""


class AdminCommands:
    """Dispatches administrative commands on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        vault: Vault,
        clock: WallClock,
        entropy: Entropy,
        collect: Callable[[], None],
        others: Table | None = None,
    ) -> None:
        """Build the dispatch table of administrative commands.

        `others` holds the commands of other modules.
        """
        self._replica = replica
        self._vault = vault
        self._clock = clock
        self._entropy = entropy
        self._collect_now = collect
        self.table: dict[type[admin.Request[Any]], Run] = {
            admin.TokenCreate: self._token_create,
            admin.TokenRevoke: self._token_revoke,
            admin.TokenList: self._token_list,
            admin.NodeList: self._node_list,
            admin.NodeSetState: self._node_state,
            admin.NodeSet: self._node_set,
            admin.CertificateList: self._certificate_list,
            admin.Revoke: self._revoke,
            admin.CaRotate: self._ca_rotate,
            admin.CaSwitch: self._ca_switch,
            admin.CaRetire: self._ca_retire,
            admin.KeyRotate: self._key_rotate,
            admin.RoundList: self._round_list,
            admin.Collect: self._collect,
            **(others or {}),
        }

    def add(self, request: type[admin.Request[Any]], run: Run) -> None:
        """Register a command that another module implements."""
        self.table[request] = run

    async def run(self, command: str, arguments: dict[str, Any], *, by: str = "") -> dict[str, Any]:
        """Run an administrative command by name, and return its reply in wire format.

        `by` is the administrator.

        Raises Malformed for an unknown command or argument.
        """
        row = admin.BY_NAME.get(command)
        if row is None or row.request not in self.table:
            names = [c.name for c in admin.COMMANDS if c.request in self.table]
            raise Malformed(f"there is no command {command!r}: {', '.join(names)}")
        return admin.plain(await self.answer(read_request(row, arguments), by=by))

    async def answer(self, request: admin.Request[admin.A], *, by: str = "") -> admin.A:
        """Execute an administrative command against up-to-date (linearizable) cluster state."""
        primary, rules = sites.follows(await self._replica.read()), request.rules
        if primary and rules.primary_only:
            name = self._replica.cluster().name
            raise Refused(
                f"{name} is a read-only secondary of {primary}: run this command at {primary}"
            )
        levels.require(rules.level, self._replica.require().level, rules.feature)
        return cast("admin.A", await self.table[type(request)](request, by))

    # --- tokens

    async def _token_create(self, request: admin.TokenCreate, _by: str) -> admin.Token:
        role = request.role
        if role not in tuple(Role) or role == Role.ENROL:
            raise Malformed(
                f"{role!r} is not a role: use meta, storage, client, reader, gateway or admin"
            )
        if role == Role.SITE:
            levels.require(levels.SITES, self._replica.require().level, "a second site")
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
            )
        )
        return admin.Token(
            token=token.encode(),
            token_id=token.token_id.hex(),
            expires_ms=token.expires_s * 1000,
        )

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
                )
                for t in tokens
            )
        )

    # --- nodes

    async def _node_list(self, _request: admin.NodeList, _by: str) -> admin.Nodes:
        return admin.Nodes(
            nodes=tuple(
                admin.NodeRow(
                    node=r.node.node_id,
                    name=r.node.name,
                    role=r.node.role.value,
                    host=r.node.host,
                    port=r.node.port,
                    domain=r.node.domain,
                    state=r.node.state.value,
                    weight=r.node.weight,
                    serial=f"{r.node.serial:x}",
                )
                for r in self._replica.nodes()
            )
        )

    async def _node_state(self, request: admin.NodeSetState, _by: str) -> admin.NodeStateReply:
        node, state = self._find(request.node).node, request.state
        if state not in _SETTABLE:
            raise Malformed(f"a node can be set in, draining or out, not {state!r}")
        change = commands.StateChange(node.node_id, node.state, state)
        await self._replica.propose(commands.SetStates(changes=(change,)))
        return admin.NodeStateReply(node=node.node_id, state=state)

    async def _node_set(self, request: admin.NodeSet, _by: str) -> admin.NodeId:
        node = self._find(request.node).node
        if request.weight is not None and request.weight <= 0:
            raise Malformed("a weight is a number above 0; to empty a node, use cfs node drain")
        if request.host == "":
            raise Malformed("host is missing")
        if request.domain is not None:
            self._check_domain(node, domains.check(request.domain))
        await self._replica.propose(
            commands.SetNode(
                node_id=node.node_id,
                host=request.host,
                port=request.port,
                domain=request.domain,
                weight=request.weight,
            )
        )
        return admin.NodeId(node=node.node_id)

    def _check_domain(self, node: Node, domain: str) -> None:
        """Raise Refused if fewer failure domains would remain than placement groups need."""
        others = [r.node for r in self._replica.nodes() if r.node.node_id != node.node_id]
        left = {n.domain for n in others if n.role == node.role and n.state != NodeState.OUT}
        needed = max((len(members) for members in self._lists()), default=0)
        if node.role == Role.STORAGE and domain in left and len(left) < needed:
            raise Refused(
                f"moving {node.name} to {domain} would leave {len(left)} failure "
                f"domains, and placement groups need {needed}: give the node its own "
                f"subdomain, such as {domain}/{node.name}"
            )

    # --- certificates and keys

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
            node_id = self._find(request.node).node.node_id
            serials = tuple(c.serial for c in self._certificates() if c.node_id == node_id)
        elif request.name and request.role:
            owner = request.name, request.role
            serials = tuple(c.serial for c in self._certificates() if (c.name, c.role) == owner)
        else:
            raise Malformed(f"{'role' if request.name else 'name'} is missing")
        if not serials:
            raise NotFound("no current certificate has that name; see cfs node list")
        revoked = await self._replica.propose(commands.RevokeCertificates(serials=serials))
        return admin.Revoked(revoked=revoked)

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
        site = sites.read_site(self._replica.state)
        if site is not None and site.common:
            raise Refused(
                f"{site.peer} may have created a volume key since the failover: run "
                "cfs failback first, or abandon that site with cfs site forget"
            )
        async with self._vault.changing:
            version = records.get_counters(self._replica.state).key_version + 1
            blob = self._vault.new_volume_key(version)
            await self._replica.propose(commands.AddVolumeKey(version=version, blob=blob))
        return admin.Version(version=version)

    # --- collection

    async def _round_list(self, _request: admin.RoundList, _by: str) -> admin.Rounds:
        return admin.Rounds(
            rounds=tuple(
                admin.RoundRow(
                    round=r.number,
                    phase=r.phase.name.lower(),
                    segments=len(r.segments),
                    pending=r.pending,
                )
                for r in rounds.read_rounds(self._replica.state)
            )
        )

    async def _collect(self, _request: admin.Collect, _by: str) -> admin.Done:
        self._collect_now()
        return admin.Done()

    # --- lookups

    def _find(self, wanted: int | str) -> NodeRecord:
        for record in self._replica.nodes():
            if wanted in (record.node.node_id, record.node.name):
                require_node(record.node)
                return record
        raise NotFound(f"there is no node {wanted!r}; see cfs node list")

    def _certificates(self) -> list[CertificateRecord]:
        state = self._replica.state
        return records.get_all(state, CertificateRecord, records.CERTIFICATE_PREFIX)

    def _lists(self) -> list[tuple[int, ...]]:
        state = self._replica.state
        placements = records.get_all(state, records.PlacementRecord, records.PLACEMENT_PREFIX)
        return [record.members for record in placements]

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def read_request(command: admin.Command, arguments: Mapping[str, Any]) -> admin.Request[Any]:
    """Decode a command's arguments. Raises Malformed, naming the invalid argument."""
    fields = msgspec.structs.fields(command.request)
    _check_known(command.name, arguments, {field.encode_name for field in fields})
    for field in fields:
        if field.required and field.encode_name not in arguments:
            raise Malformed(f"{command.name}: {field.encode_name} is missing")
    try:
        request: admin.Request[Any] = msgspec.convert(arguments, command.request)
    except msgspec.ValidationError as error:
        message, _, where = str(error).partition(" - at `$.")
        raise Malformed(f"{command.name}: {where.rstrip('`')}: {message}") from error
    return request


def _check_known(command: str, arguments: Mapping[str, Any], names: Collection[str]) -> None:
    unknown = sorted(set(arguments) - set(names))
    if unknown:
        raise Malformed(f"{command} takes no {unknown[0]!r}")


def _unhex(name: str, text: str) -> bytes:
    if not text:
        raise Malformed(f"{name} is missing")
    try:
        return bytes.fromhex(text if len(text) % 2 == 0 else "0" + text)
    except ValueError:
        raise Malformed(f"{name} is not hexadecimal: {text!r}") from None
