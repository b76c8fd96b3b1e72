"""Administrative commands for SMB shares and users, and the poll of SMB gateways.

The table (`cfs.core.api.smb.Table`) is one secret of the root group, wrapped under the master key:
a msgpack array [1, shares, users], and the domain if there is one. Only the leader changes it. From
feature level 7, another secret names the gateway that serves the shares: [1, `Server`].
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping
from typing import Any

import trio
from msgspec.structs import asdict, replace

from cfs.core import levels
from cfs.core.address_leases import RESPONSIVE_S, TAKEOVER_S
from cfs.core.api import admin, smb
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_SMB
from cfs.core.api.secret_holders import VOLUME_SMB_SECRETS
from cfs.core.api.smb_domain import Domain
from cfs.core.api.volumes import WHOLE_CLUSTER
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.formats import Format
from cfs.core.root.smb_lease import SmbLease
from cfs.fs.root.access import smb_domain
from cfs.fs.root.access.gateways import Gateways
from cfs.fs.root.access.volumes import ALLOW_ADVICE, name_of, number_at, number_of
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.net.handlers import Context, Handler, handles

TABLE_BYTES_MAX = 256 << 10
"""The size limit of the encoded table of SMB shares and users.

The table is one log entry and one message. This is room for about 5,000 users.
"""
_FORMAT = Format(
    "the table of SMB shares and users", "running gateways keep their table", levels=(smb.LEVEL,)
)
SMB = StoredTable("smb", smb.Table, _FORMAT, feature="SMB", inline=("shares", "users", "domain"))
_SERVER_FORMAT = Format("the gateway that serves SMB", "SMB pauses", levels=(levels.OFFICE,))
SERVER = StoredTable("smb-server", smb.Server, _SERVER_FORMAT, feature="SMB")


class SmbCommands:
    """Handles the SMB commands and polls on the root Raft leader."""

    def __init__(
        self,
        replica: RootReplica,
        vault: Vault,
        in_maintenance: Callable[[], frozenset[str]],
        gateways: Gateways,
    ) -> None:
        self._gateways = gateways
        self._forwarded: dict[str, tuple[tuple[str, int], ...]] = {}
        """The last `Poll.forwarded` of each gateway, as known in the Raft term `_term`."""
        self._term = -1
        self._heard_at = self._heard_since = -math.inf
        """The time of the holder's last poll, and that of its first one after an interruption."""
        self._down: set[str] = set()
        """The forwarders whose connections the holder was last told to end."""
        self._in_maintenance = in_maintenance
        self._replica = replica
        self._stored = Stored(SMB, replica, vault)
        self._server = Stored(SERVER, replica, vault)
        self._lease = SmbLease()
        self.table: Table = {
            admin.SmbShareAdd: self._add_share,
            admin.SmbShareRemove: self._remove_share,
            admin.SmbShareList: self._list_shares,
            admin.SmbUserAdd: self._add_user,
            admin.SmbUserRemove: self._remove_user,
            admin.SmbUserList: self._list_users,
            admin.SmbDomainCheck: self._check_join,
            admin.SmbDomainJoin: self._join,
            admin.SmbDomainLeave: self._leave,
            admin.SmbDomainGet: self._get_domain,
        }
        self.handlers: Mapping[str, Handler] = handles(ROOT_SMB, self._poll)

    async def _poll(self, context: Context, request: smb.Poll, _payload: Any) -> smb.PollReply:
        await self._replica.confirm_leadership()
        whole = self._stored.get()
        sees_all = VOLUME_SMB_SECRETS.is_held_by(context.peer.role, context.peer.scope)
        table = whole if sees_all else without_volumes(whole)
        digest = hashlib.sha256(SMB.encode(table)).digest()
        changed = None if digest == request.digest else table
        name, leader, now = context.peer.name, self._replica.require(), trio.current_time()
        index = leader.applied
        if leader.level < levels.OFFICE:
            leased = self._lease.poll(name, request, term=leader.term, now=now)
            return smb.PollReply(digest=digest, table=changed, leased=leased, index=index)
        server, self._lease.avoided = self._server.get(), self._in_maintenance()
        first = not server.gateway and not any(share.smb_only for share in whole.shares)
        leased = self._lease.poll_for_all(
            name,
            request,
            term=leader.term,
            now=now,
            recorded=None if first else server.gateway,
            able=table.shares == whole.shares,
        )
        if leader.term != self._term:
            self._term, self._forwarded, self._down = leader.term, {}, set()
        self._forwarded[name] = request.forwarded
        stranded = self._stranded(request, now) if leased else ()
        if leased:
            server = await self._record(
                smb.Server(gateway=name, host=request.host, port=request.port)
            )
        elif server.gateway == name or not self._lease.is_held(now):
            server = smb.Server()
        return smb.PollReply(
            digest=digest,
            table=changed,
            leased=leased,
            server=server,
            index=index,
            stranded=stranded,
            forwarders={n: peers for n, peers in self._forwarded.items() if peers and leased},
        )

    def _stranded(self, request: smb.Poll, now: float) -> tuple[tuple[str, int], ...]:
        """Note a poll of the holder, and list the connections of the forwarders that are down.

        The kernel keeps those of a hung process alive, and with them their locks and open files.
        Silence counts only while the holder is heard, because this leader may have been absent.
        """
        if now > self._heard_at + RESPONSIVE_S:
            self._heard_since, self._down = now, set()
        self._heard_at, self._forwarded = now, request.forwarders | self._forwarded
        if now < self._heard_since + TAKEOVER_S:
            return ()
        down = set(filter(self._gateways.is_down, self._forwarded))
        for name in down & self._down:  # the holder has omitted the connections that have ended
            self._forwarded[name] = request.forwarders.get(name, ())
        self._down = down
        return tuple(peer for name in down for peer in self._forwarded[name])

    async def _record(self, holder: smb.Server) -> smb.Server:
        """Store the holder of the lease, unless it is unchanged, and return it with its epoch."""

        def succeed(stored: smb.Server) -> smb.Server:
            is_same = replace(holder, epoch=stored.epoch) == stored
            return stored if is_same else replace(holder, epoch=stored.epoch + 1)

        if succeed(stored := self._server.get()) == stored:
            return stored
        await self._server.update_shielded(succeed)
        return self._server.get()

    async def _add_share(self, request: admin.SmbShareAdd, _by: str) -> admin.SmbChange:
        def add(table: smb.Table) -> smb.Table:
            volume = number_at(self._replica.state, request.path)
            share = smb.Share(volume=volume, **asdict(request))
            changed = with_share(table, share)
            if volume and not any(other.volume for other in table.shares):
                self._gateways.require_for_volumes("smb")
            if volume and share.admits_domain and not _domain_opens_volumes(table):
                self._check_machine_account()
            return changed

        return await self._change(add)

    def _check_machine_account(self) -> None:
        """Raise Refused if a gateway that is kept out of volumes could forge domain tickets."""
        held = admission.certificates(self._replica.state)
        gateways = [c for c in held if c.role == Role.GATEWAY and not c.revoked]
        trusted = {c.name for c in gateways if c.scope == WHOLE_CLUSTER}
        if name := min({c.name for c in gateways} - trusted, default=""):
            raise Refused(
                f"gateway {name} is limited to the default volume, but could pose as any account "
                f"of the domain: {ALLOW_ADVICE.format(name=name)}; or revoke it, and run "
                "cfs smb domain join again"
            )

    async def _remove_share(self, request: admin.SmbShareRemove, _by: str) -> admin.Done:
        if not (await self._change(lambda table: _without_share(table, request.name))).changed:
            raise NotFound(f"there is no share {request.name}; see 'cfs smb share list'")
        return admin.Done()

    async def _list_shares(self, _request: admin.SmbShareList, _by: str) -> admin.SmbShares:
        rows = [
            admin.SmbShareRow(**asdict(one) | {"volume": name_of(self._replica.state, one.volume)})
            for one in (await self._read()).shares
        ]
        return admin.SmbShares(shares=tuple(rows))

    async def _add_user(self, request: admin.SmbUserAdd, _by: str) -> admin.SmbChange:
        user = smb.User(
            name=request.name,
            uid=request.uid,
            gid=request.gid,
            groups=request.groups,
            nt_hash=request.secret,
        )

        def add(table: smb.Table) -> smb.Table:
            volume = number_of(self._replica.state, request.volume)
            return with_user(table, replace(user, volume=volume))

        return await self._change(add)

    async def _remove_user(self, request: admin.SmbUserRemove, _by: str) -> admin.Done:
        if not (await self._change(lambda table: _without_user(table, request.name))).changed:
            raise NotFound(f"there is no SMB user {request.name}; see 'cfs smb user list'")
        return admin.Done()

    async def _list_users(self, _request: admin.SmbUserList, _by: str) -> admin.SmbUsers:
        rows = [
            admin.SmbUserRow(
                name=user.name,
                uid=user.uid,
                gid=user.gid,
                groups=user.groups,
                volume=name_of(self._replica.state, user.volume),
            )
            for user in (await self._read()).users
        ]
        return admin.SmbUsers(users=tuple(rows))

    async def _check_join(self, request: admin.SmbDomainCheck, _by: str) -> admin.Done:
        smb.check_join(await self._read(), request.realm, request.computer, request.ids)
        return admin.Done()

    async def _join(self, request: admin.SmbDomainJoin, _by: str) -> admin.SmbChange:
        domain = Domain(
            realm=request.realm,
            name=request.name,
            sid=request.sid,
            computer=request.computer,
            first_id=request.ids[0],
            last_id=request.ids[1],
            secrets=request.secret,
        )
        return await self._change(
            lambda table: smb_domain.joined(table, domain, ids_chosen=request.ids_chosen)
        )

    async def _leave(self, _request: admin.SmbDomainLeave, _by: str) -> admin.SmbChange:
        return await self._change(smb_domain.left)

    async def _get_domain(self, _request: admin.SmbDomainGet, _by: str) -> admin.SmbMembership:
        if (domain := (await self._read()).domain) is None:
            return admin.SmbMembership()
        public = {name: value for name, value in asdict(domain).items() if name != "secrets"}
        return admin.SmbMembership(domain=admin.SmbDomainRow(joined=domain.joined, **public))

    async def _read(self) -> smb.Table:
        await self._replica.read()
        return self._stored.get()

    async def _change(self, change: Callable[[smb.Table], smb.Table]) -> admin.SmbChange:
        async with self._stored.locked() as before:
            after = change(before)
            if len(SMB.encode(after)) > TABLE_BYTES_MAX:
                raise Refused("the table of SMB shares and users is full; remove some")
            return admin.SmbChange(changed=await self._stored.put(after))


def with_share(table: smb.Table, share: smb.Share) -> smb.Table:
    """Add a share or replace the one of that name. Raises Malformed, NotFound, Refused."""
    smb.check_share(share)
    if share.volume and len(share.path.encode()) > smb.VOLUME_PATH_MAX:
        raise Malformed(
            f"the path of share {share.name} has over {smb.VOLUME_PATH_MAX} bytes: shorten it"
        )
    key = smb.share_key(share.name)
    if any(smb.share_key(s.name) == key and s.volume != share.volume for s in table.shares):
        raise Refused(
            f"the share {share.name} belongs to another volume: choose another name, or remove "
            "that share first"
        )
    for user in table.users:
        if user.volume != share.volume and user.name in share.names:
            raise Refused(
                f"SMB user {user.name} belongs to another volume than share {share.name}; see "
                "'cfs smb user list'"
            )
    smb_domain.check_allow_lists(table, share)
    shares = (*_without_share(table, share.name).shares, share)
    return replace(table, shares=tuple(sorted(shares, key=lambda one: one.name)))


def with_user(table: smb.Table, user: smb.User) -> smb.Table:
    """Add a user or replace the one of that name. Raises Malformed, Refused."""
    smb.check_user(user)
    smb_domain.check_user(table, user)
    if any(other.name == user.name and other.volume != user.volume for other in table.users):
        raise Refused(
            f"SMB user {user.name} belongs to another volume: give that one with --volume, or "
            "choose another name"
        )
    others = _without_user(table, user.name).users
    for other in others:
        if other.uid == user.uid:  # Samba derives the security identifier from the uid
            raise Refused(
                f"uid {user.uid} already belongs to SMB user {other.name}; choose another --user"
            )
    return replace(table, users=tuple(sorted((*others, user), key=lambda one: one.name)))


def without_volumes(table: smb.Table) -> smb.Table:
    """Return the default volume's shares and users, and no secret that opens another's share."""
    domain = table.domain
    if domain is not None and _domain_opens_volumes(table):
        domain = replace(domain, secrets=b"")  # its holder can forge a ticket for any account
    return smb.Table(
        shares=tuple(share for share in table.shares if not share.volume),
        users=tuple(user for user in table.users if not user.volume),
        domain=domain,
    )


def _domain_opens_volumes(table: smb.Table) -> bool:
    return any(share.volume and share.admits_domain for share in table.shares)


def _without_share(table: smb.Table, name: str) -> smb.Table:
    key = smb.share_key(name)
    return replace(table, shares=tuple(s for s in table.shares if smb.share_key(s.name) != key))


def _without_user(table: smb.Table, name: str) -> smb.Table:
    return replace(table, users=tuple(user for user in table.users if user.name != name))
