"""Handles the cluster-control RPCs (`root.*`), such as cluster map queries and node enrolment.

They draw on several features. Each feature declares its other methods itself.

Any metadata node serves `root.map` from its applied state. The other methods are served by the root
leader, and other nodes raise NotLeader. Replies are linearizable: they depend only on reads after a
barrier or on proposals.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from cfs.core import levels
from cfs.core.api import admin as api
from cfs.core.api import audit, meta, root, scrub
from cfs.core.api.cluster import Node, Role
from cfs.core.api.incarnations import Stamp
from cfs.core.api.methods import (
    ROOT_ENROL,
    ROOT_FINDINGS,
    ROOT_HEARTBEAT,
    ROOT_KEYS,
    ROOT_MAP,
    ROOT_RENEW,
    ROOT_SESSION,
    ROOT_SPACE,
    ROOT_STATUS,
    ROOT_WEB,
)
from cfs.core.api.quota import VOLUME, Domain
from cfs.core.api.secret_holders import NFS_KEY, S3_KEYS, SMB_SECRETS
from cfs.core.api.volumes import DEFAULT_NAME, WHOLE_CLUSTER, Scope
from cfs.core.data.chunking import volume_seed
from cfs.core.errors import DeadlineExceeded, Malformed, NotFound, Refused, Retryable, Unavailable
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, volume_of_segment
from cfs.core.levels import GATEWAY_DOMAINS
from cfs.core.place import domains
from cfs.core.root import commands, records, volumes
from cfs.core.root.machine import check_token
from cfs.core.root.records import TokenRecord
from cfs.core.root.settings import read_settings
from cfs.fs.membership.map_delta import MapHistory
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.access.disclosure import disclosed, within_level
from cfs.fs.root.access.gateways import REGISTRY
from cfs.fs.root.access.nfs import EXPORTS
from cfs.fs.root.access.s3 import read_access
from cfs.fs.root.access.smb import SMB
from cfs.fs.root.cluster.health import audiences, skew
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.status import StatusBuilder
from cfs.fs.root.cluster.incarnations import Incarnations, Verdict
from cfs.fs.root.cluster.keys import admission, web_names
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault
from cfs.net.certificates import LEAF_VALID_S, WEB_NAMES_MAX, WEB_VALID_S, Subject, subject_of
from cfs.net.clocks import format_time
from cfs.net.handlers import handles
from cfs.net.ports import WallClock
from cfs.net.rpc import Context, Handler

_CLIENT_NAME_MAX = 256
INTERIM_S = 300
"""The lifetime of a temporary certificate that is issued only to allow a renewal.

It is short because revocations miss it.
"""
_WAITING_MAX = 100
"""Maximum cluster members with unknown certificates that are remembered for `cfs node readmit`."""


MOVE_S = 10.0
"""How long the leader tries to store and audit a node's new address."""
USAGE_S = 2.0
"""How long a tenant's status waits for the usage of its volume."""
Used = Callable[[Sequence[Domain]], Awaitable[Mapping[Domain, tuple[int, int, int]]]]
Number = Callable[[int, str, str], int]
"""Callback that derives a client session id from a counter and the client's role and name.

See `SessionNumbers`.
"""


def plain_session_number(count: int, _role: str, _name: str) -> int:
    """Return a counter value as a client session id that is not tied to the client's identity."""
    return count


class RootService:
    """The handlers of the cluster-control RPCs (`root.*`)."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        vault: Vault,
        detector: Detector,
        incarnations: Incarnations,
        status: StatusBuilder,
        clock: WallClock,
        repairer: Callable[[bytes], int] = lambda _segment: 0,
        number: Number = plain_session_number,
        session_key: bytes = b"",
        avoid_leaders: Callable[[], tuple[int, ...]] = tuple,
        record: Callable[[audit.Action], Awaitable[None]] | None = None,
        used: Used | None = None,
        problems_of: Callable[[int], Iterable[Problem]] = lambda _volume: (),
        stamp: Callable[[root.Heartbeat], Stamp | None] = lambda _heartbeat: None,
        before_poll: Callable[[], Awaitable[None]] | None = None,
        is_unreviewed: Callable[[], bool] = lambda: False,
        before_session: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Build the dispatch table of the cluster-control RPCs.

        `repairer` returns the storage node that is repairing a segment, or 0. `session_key` derives
        session numbers, and is sent to new metadata nodes. `record` writes to the audit log. `used`
        is `Quotas.used`. `problems_of` returns the problems that a volume's tenants are told.
        `stamp` is `RollbackWatch.exchange`, and `before_poll` is `S3Commands.before_poll`.
        `before_session` is `SessionSkip.complete`.
        """
        self._session_key = session_key
        self._before_poll = before_poll
        self._before_session = before_session
        self._is_unreviewed = is_unreviewed
        self._replica = replica
        self._repairer = repairer
        self._avoid_leaders = avoid_leaders
        self._number = number
        self._audit = record
        self._used = used
        self._problems_of = problems_of
        self._moving = trio.Lock()
        self._view = view
        self._history = MapHistory(view.map)
        view.watch(self._history.record)
        self._median_clock = skew.MajorityClock(view)
        self._timely_clocks = skew.TimelyClocks()
        self._vault = vault
        self._detector = detector
        self._incarnations = incarnations
        self._stamp = stamp
        self._status_builder = status
        self._clock = clock
        self._joining = trio.Lock()
        """The lock held while a cluster member name is checked and claimed."""
        self._forgotten: dict[tuple[str, str], Subject] = {}
        self.table: Table = {api.Readmit: self._readmit}
        self.handlers: Mapping[str, Handler] = {
            **handles(ROOT_MAP, self._map),
            **handles(ROOT_SESSION, self._session),
            **handles(ROOT_KEYS, self._keys),
            **handles(ROOT_ENROL, self._enrol),
            **handles(ROOT_RENEW, self._renew),
            **handles(ROOT_WEB, self._web),
            **handles(ROOT_HEARTBEAT, self._heartbeat),
            **handles(ROOT_STATUS, self._status),
            **handles(ROOT_SPACE, self._space),
            **handles(ROOT_FINDINGS, self._findings),
        }

    def _map(self, context: Context, request: root.GetMap, _payload: Any) -> root.GetMapReply:
        self._replica.sync()
        if context.peer.role == Role.SITE:
            self._replica.site_serials.add(context.peer.serial)
        repairer = 0
        if request.repairing:
            self._replica.require()
            if context.peer.scope.covers(volume_of_segment(request.repairing)):
                repairer = self._repairer(request.repairing)
        delta = self._history.since(request.have_epoch) if request.accepts_delta else None
        return root.GetMapReply(
            map=self._view.map if delta is None and self._view.epoch > request.have_epoch else None,
            delta=delta,
            root_leader=self._replica.leader,
            now_ms=self._now_ms(),
            repairer=repairer,
            time=self._view.time.describe(),
            is_recovering=self._replica.is_recovering,
        )

    async def _session(
        self, context: Context, request: root.NewSession, _payload: Any
    ) -> root.NewSessionReply:
        if len(request.client) > _CLIENT_NAME_MAX:
            raise Refused(f"a client's name has at most {_CLIENT_NAME_MAX} characters")
        admission.check_tenant(self._replica.state, context.peer)
        internal = context.peer.role == Role.META
        if self._before_session is not None:
            await self._before_session()
        count = await self._replica.propose(commands.IssueSessions(internal=internal))
        number = self._number(count, str(context.peer.role), context.peer.name)
        return root.NewSessionReply(session=number)

    async def _keys(
        self, context: Context, request: root.GetVolumeKeys, _payload: Any
    ) -> root.GetVolumeKeysReply:
        if request.access and self._before_poll and not context.peer.scope.tenant:
            self._replica.require()
            await self._before_poll()
        state = await self._replica.read()
        scope = context.peer.scope
        keys = self._vault.volume_keys(state, scope.volume) if request.keys else {}
        cuts = self._vault.cuts(state)
        if scope.volume not in (DEFAULT_VOLUME, ALL_VOLUMES):
            volume = admission.tenant_volume(state, context.peer)
            cuts = volume_seed(cuts, volume.number)
            return root.GetVolumeKeysReply(keys=keys, cuts=cuts, root=volume.root, name=volume.name)
        wants_access = request.access and S3_KEYS.is_held_by(context.peer.role, scope)
        access = read_access(self._vault, state) if wants_access else None
        if access and context.peer.role != Role.SITE and self._is_unreviewed():
            access = msgspec.structs.replace(access, unreviewed=True)
        wants_smb = request.smb and SMB_SECRETS.is_held_by(context.peer.role, scope)
        wants_nfs = request.nfs and NFS_KEY.is_held_by(context.peer.role, scope)
        reply = root.GetVolumeKeysReply(
            keys=keys,
            access=access and within_level(access, self._replica.require().level),
            cuts=cuts,
            all_volumes=scope.volume == ALL_VOLUMES,
            nfs=EXPORTS.read(self._vault, state) if wants_nfs else None,
            smb=SMB.read(self._vault, state) if wants_smb else None,
            index=self._replica.require().applied,
        )
        return disclosed(reply, context.peer.role, scope)

    async def _enrol(self, context: Context, request: root.Enrol, _payload: Any) -> root.EnrolReply:
        state = await self._replica.read()
        token = records.get(state, TokenRecord, records.TOKEN_PREFIX + request.token_id)
        if token is None or token.serial != context.peer.serial:
            raise Refused("this token is unknown or expired: create a new one with cfs node token")
        version = self._replica.cluster().authority
        certificate, digest, subject = self._issue(
            request.csr, request.role, request.name, token.scope
        )
        now_ms = self._replica.latest_ms()
        if token.expires_ms < now_ms:
            raise Refused(
                (
                    "this token has expired: it was valid until "
                    f"{format_time(token.expires_ms)}, and the cluster's clock says "
                    f"{format_time(now_ms)}; create a new one with cfs node token"
                ),
                now_ms=now_ms,
            )
        check_token(state, request.token_id, request.role, digest, now_ms)
        command = commands.Admit(
            token_id=request.token_id,
            key_digest=digest,
            now_ms=now_ms,
            role=request.role,
            name=request.name,
            host=request.host,
            port=request.port,
            domain=domains.check(request.domain) if request.domain else "",
            weight=1.0,
            serial=subject.serial,
            expires_ms=subject.not_after_s * 1000,
        )
        again = token.used_by == digest
        async with self._joining:
            if request.adopted_node:
                node_id = await self._admit_in_place(command, request, again=again)
            else:
                node_id = await self._admit(command, again=again)
        secrets = {}
        if request.role == Role.META:
            secrets["master_key"] = self._vault.master_key
            if self._session_key:
                secrets["session_key"] = self._session_key
        return self._enrolled(certificate, node_id, secrets, version)

    async def _admit_in_place(
        self, command: commands.Admit, request: root.Enrol, *, again: bool
    ) -> int:
        """Let a storage node take the place of the node whose disks it has."""
        state = await self._replica.read()
        levels.require(levels.ADOPTION, self._view.map.level, "adopting the disks of a lost node")
        if again:
            admission.check_again(state, command.role, command.name)
        else:
            admission.check_adoption(state, request.adopted_node, request.adopted_disks)
        fields = msgspec.structs.asdict(command)
        return await self._replica.propose(
            commands.AdmitInPlace(node_id=request.adopted_node, **fields)
        )

    async def _admit(self, command: commands.Admit, *, again: bool) -> int:
        """Add a node or client to the cluster, provided that its name is not taken.

        `again` marks a retry after a lost reply.
        """
        state = await self._replica.read()
        if again:
            admission.check_again(state, command.role, command.name)
            return await self._replica.propose(command)
        admission.check_node_limit(state, command.role)
        superseded = admission.claim_name(state, command.role, command.name, command.now_ms)
        node_id = await self._replica.propose(command)
        if superseded:
            await self._replica.propose(commands.RevokeCertificates(serials=superseded))
        return node_id

    async def _renew(
        self, context: Context, request: root.RenewCertificate, _payload: Any
    ) -> root.EnrolReply:
        peer, now_ms = context.peer, self._now_ms()
        if request.interim and not self._replica.leads:
            return await self._issue_interim(peer, request.csr, now_ms)
        async with self._replica.certificate_lock:
            return await self._renewed(peer, request, now_ms)

    async def _renewed(
        self, peer: Any, request: root.RenewCertificate, now_ms: int
    ) -> root.EnrolReply:
        role, name = str(peer.role), peer.name
        state = await self._replica.read()
        try:
            admission.check_renewal(state, peer, now_ms)
            admission.check_tenant(state, peer)
        except Refused as error:
            waits = (
                error.detail.get("reason") == "forgotten" and len(self._forgotten) < _WAITING_MAX
            )
            if waits and (subject := peer.subject) is not None:
                self._forgotten[role, name] = subject
            raise
        if request.administrator:
            if role != Role.META:
                raise Refused("only a metadata node may request an administrator's certificate")
            role, name, node_id = Role.ADMIN.value, request.administrator, 0
        else:
            node_id = admission.node_of(state, peer.serial) or self._node_id(role, name)
        version = self._replica.cluster().authority
        if request.all_volumes and peer.serial not in REGISTRY.read(self._vault, state).allowed:
            raise Refused(
                f"{role} {name} is not allowed all volumes: run cfs gateway allow-volumes"
            )
        scope = WHOLE_CLUSTER if request.all_volumes else peer.named_scope
        certificate, _digest, subject = self._issue(request.csr, role, name, scope)
        await self._record(subject, node_id)
        if admission.is_revoked(self._replica.state, peer.serial):
            # The peer was revoked during this renewal, so its new certificate is revoked too.
            await self._replica.propose(commands.RevokeCertificates(serials=(subject.serial,)))
            raise Refused(f"certificate {peer.serial:x} of {peer.role} {peer.name} is revoked")
        return self._enrolled(certificate, node_id, {}, version)

    async def _web(
        self, context: Context, request: root.MakeWebCertificate, _payload: Any
    ) -> root.WebCertificate:
        state = await self._replica.read()
        names, valid_s = request.names, LEAF_VALID_S
        if len(names) > WEB_NAMES_MAX:
            raise Malformed(f"an HTTPS certificate needs 1 to {WEB_NAMES_MAX} names")
        # Below this level, a gateway may run a release that renews only every ten days.
        if context.peer.role == Role.GATEWAY and self._replica.require().level >= GATEWAY_DOMAINS:
            domains, valid_s = REGISTRY.read(self._vault, state).domains, WEB_VALID_S
            names = tuple(name for name in names if web_names.is_allowed(name, domains))
        certificate = self._vault.authority(state).issue_web(
            request.csr, names=names, now_s=self._now_ms() // 1000, valid_s=valid_s
        )
        omitted = tuple(name for name in request.names if name not in names)
        return root.WebCertificate(certificate=certificate, omitted=omitted)

    async def _issue_interim(self, peer: Any, csr: bytes, now_ms: int) -> root.EnrolReply:
        """Issue a short-lived certificate with which a peer can connect to renew its own.

        It is needed at a leader of an older release.

        It is not recorded and expires in minutes. Raises Refused if the peer must not be renewed.
        """
        await self._view.refresh()
        admission.check_renewal(self._replica.state, peer, now_ms)
        if self._view.refused(peer.serial):
            raise Refused(f"certificate {peer.serial:x} of {peer.role} {peer.name} is revoked")
        version = self._replica.cluster().authority
        certificate, _digest, _subject = self._issue(
            csr, peer.role, peer.name, peer.named_scope, INTERIM_S
        )
        return self._enrolled(certificate, 0, {}, version)

    async def _readmit(self, request: api.Readmit, _by: str) -> api.Readmitted:
        """Let a member rejoin whose certificate is missing from the cluster's list of issued ones.

        This restores the record, which an older release has deleted.
        """
        name, role = request.name, request.role
        subject = self._forgotten.pop((role, name), None)
        if subject is None:
            raise NotFound(
                f"no {role} named {name} has tried to rejoin since this root leader was "
                "elected: start it, then try again"
            )
        await self._record(subject, self._node_id(role, name))
        return api.Readmitted(serial=f"{subject.serial:x}")

    def _node_id(self, role: str, name: str) -> int:
        """Return the id of the node with this name, or 0.

        For a reused name this is the newer node; the other is out.
        """
        nodes = [r.node for r in self._replica.nodes()]
        return max((n.node_id for n in nodes if (n.role, n.name) == (role, name)), default=0)

    async def _record(self, subject: Subject, node_id: int) -> None:
        """Add a certificate to the cluster's list of issued certificates.

        Expired ones are retained for as long as their holders may return.
        """
        await self._replica.propose(
            commands.IssueCertificate(
                serial=subject.serial,
                role=subject.role,
                name=subject.name,
                node_id=node_id,
                expires_ms=subject.not_after_s * 1000,
                now_ms=max(1, self._replica.earliest_ms() - admission.KEPT_MS),
                scope=subject.scope,
            )
        )

    def _heartbeat(
        self, context: Context, request: root.Heartbeat, _payload: Any
    ) -> root.HeartbeatReply | Awaitable[root.HeartbeatReply]:
        self._replica.require()
        node = self._view.node(request.node_id)
        if node is None or (node.member_name, node.role) != (context.peer.name, context.peer.role):
            raise Refused(f"{context.peer.role} {context.peer.name} is not node {request.node_id}")
        if (report := request.incarnation) is None:
            return self._answer(node, request, Verdict(counts=True))
        if verdict := self._incarnations.judge_now(node, context.peer, report):
            return self._answer(node, request, verdict)

        async def judged() -> root.HeartbeatReply:
            verdict = await self._incarnations.judge(node, context.peer, report)
            reply = self._answer(node, request, verdict)
            return reply if isinstance(reply, root.HeartbeatReply) else await reply

        return judged()

    def _answer(
        self, node: Node, request: root.Heartbeat, verdict: Verdict
    ) -> root.HeartbeatReply | Awaitable[root.HeartbeatReply]:
        """Record a heartbeat if it counts, and reply to it."""
        clock_ms = request.now_ms
        if verdict.counts:
            now = trio.current_time()
            counted_ms = 0 if node.parent else clock_ms  # a node's clock counts once for the median
            timely_ms = counted_ms and self._timely_clocks.read(now, request)
            beat = msgspec.structs.replace(request, now_ms=timely_ms, incarnation=None)
            self._detector.beat(now, beat)
            self._median_clock.note(now, node.node_id, timely_ms or counted_ms)
        time, settings = self._view.time, read_settings(self._replica.state)
        reply = root.HeartbeatReply(
            epoch=self._view.epoch,
            ahead_ms=clock_ms - time.now_ms() if clock_ms else 0,
            avoid_leaders=self._avoid_leaders(),
            time=time.describe(),
            lock_grace_s=settings.lock_grace_s,
            silent_session_s=settings.silent_session_s,
            is_recorded=verdict.is_recorded,
            runs_at=f"{node.host}:{node.port}" if verdict.is_copy else "",
            stamp=self._stamp(request),
        )
        if verdict.counts and not node.parent and (address := request.address or verdict.address):
            return self._move(node.node_id, *address, reply)
        return reply

    async def _move(
        self, node_id: int, host: str, port: int, reply: root.HeartbeatReply
    ) -> root.HeartbeatReply:
        """Record the address that a node has announced."""
        async with self._moving:  # the node repeats its announcement until it has the new map
            node = next((r.node for r in self._replica.nodes() if r.node.node_id == node_id), None)
            if node is None or (node.host, node.port) == (host, port):
                return reply
            with trio.move_on_after(MOVE_S, shield=True):  # a heartbeat's timeout is short
                await self._replica.propose(commands.SetNode(node_id=node_id, host=host, port=port))
                change = {"old": f"{node.host}:{node.port}", "new": f"{host}:{port}"}
                action = audit.Action(
                    name="node_readdress",
                    outcome=audit.OK,
                    identity=node.name,
                    arguments=audit.describe(change),
                )
                if self._audit is not None:
                    await self._audit(action)
        return reply

    async def _status(
        self, context: Context, _request: root.GetStatus, _payload: Any
    ) -> root.Status:
        state, scope = await self._replica.read(), context.peer.scope
        status = await self._status_builder.build()
        if scope.tenant:
            volume = volumes.find(state, scope.volume)
            name = volume.name if volume else "(removed)" if scope.volume else DEFAULT_NAME
            size, inodes = await self._usage_of(scope.volume, status.health)
            problems = tuple(self._problems_of(scope.volume))
            return audiences.for_tenant(status, name, problems, logical_bytes=size, inodes=inodes)
        if scope.volume == ALL_VOLUMES or not status.map.volume_epoch:
            return status
        return audiences.for_default_volume(status, self._status_builder.problems)

    async def _usage_of(self, volume: int, health: str) -> tuple[int, int]:
        """Return a volume's bytes and inodes; zeros if they are not counted, or cannot be read."""
        domain = Domain(VOLUME, volume)
        if self._used is not None and volume != DEFAULT_VOLUME and health != "down":
            with trio.move_on_after(USAGE_S), suppress(Retryable, DeadlineExceeded):
                return (await self._used([domain]))[domain][:2]
        return 0, 0

    def _space(
        self, context: Context, _request: meta.Empty, _payload: Any
    ) -> root.FreeSpace | Awaitable[root.FreeSpace]:
        self._replica.require()
        if context.peer.scope.tenant:
            return self._space_for_tenant()
        return self._status_builder.cached_space() or self._status_builder.space()

    async def _space_for_tenant(self) -> root.FreeSpace:
        builder = self._status_builder
        return audiences.space_for_tenant(builder.cached_space() or await builder.space())

    async def _findings(
        self, _context: Context, request: scrub.ReportFindings, _payload: Any
    ) -> meta.Empty:
        await self._replica.propose(
            commands.NoteFindings(findings=request.findings, now_ms=self._replica.now_ms())
        )
        return meta.Empty()

    # --- certificates

    def _issue(
        self, csr: bytes, role: str, name: str, scope: Scope, valid_s: int = LEAF_VALID_S
    ) -> tuple[bytes, bytes, Subject]:
        """Sign a CSR; return the certificate (PEM), the digest of its key and its subject."""
        if role not in tuple(Role) or role == Role.ENROL:
            raise Refused(f"no certificate can be issued for the role {role!r}")
        authority = self._vault.authority(self._replica.state)
        now_s = self._clock.time_ns() // 1_000_000_000
        certificate = authority.issue(
            csr, role=role, name=name, now_s=now_s, valid_s=valid_s, scope=scope
        )
        return certificate, key_digest(certificate), subject_of(certificate)

    def _enrolled(
        self, certificate: bytes, node_id: int, secrets: dict[str, bytes], version: int
    ) -> root.EnrolReply:
        """Build the enrolment reply. Raises Unavailable if the CA has changed since signing."""
        cluster = self._replica.cluster()
        if cluster.authority != version:
            raise Unavailable("the certificate authority changed meanwhile: try again")
        return root.EnrolReply(
            certificate=certificate,
            ca_bundle=cluster.ca_bundle,
            node_id=node_id,
            cluster_id=cluster.cluster_id,
            map=self._view.map,
            secrets=secrets,
        )

    def _now_ms(self) -> int:
        return self._clock.time_ns() // 1_000_000


def key_digest(certificate: bytes) -> bytes:
    """Return the SHA-256 of a certificate's public key, which is stable across reissues."""
    public = x509.load_pem_x509_certificate(certificate).public_key()
    encoded = public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).digest()
