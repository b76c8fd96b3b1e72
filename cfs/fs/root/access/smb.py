"""Administrative commands for SMB shares and users, and the poll of SMB gateways.

The table (`cfs.core.api.smb.Table`) is one secret of the root group, wrapped under the master key:
a msgpack array [1, shares, users], and the domain if there is one. Only the leader changes it. From
feature level 7, another secret names the gateway that serves the shares: [1, `Server`].
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import trio
from msgspec.structs import asdict, replace

from cfs.core import levels
from cfs.core.api import admin, smb
from cfs.core.api.methods import ROOT_SMB
from cfs.core.api.smb_domain import Domain
from cfs.core.errors import NotFound, Refused
from cfs.core.formats import Format
from cfs.core.root.smb_lease import SmbLease
from cfs.fs.root.access import smb_domain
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
SMB = StoredTable(
    "smb", smb.Table, _FORMAT, feature="SMB", inline=("shares", "users", "domain"), in_backup=True
)
_SERVER_FORMAT = Format("the gateway that serves SMB", "SMB pauses", levels=(levels.OFFICE,))
SERVER = StoredTable("smb-server", smb.Server, _SERVER_FORMAT, feature="SMB")


class SmbCommands:
    """Handles the SMB commands and polls on the root Raft leader."""

    def __init__(
        self, replica: RootReplica, vault: Vault, in_maintenance: Callable[[], frozenset[str]]
    ) -> None:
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
        table = await self._read()
        digest = hashlib.sha256(SMB.encode(table)).digest()
        changed = None if digest == request.digest else table
        name, leader, now = context.peer.name, self._replica.require(), trio.current_time()
        if leader.level < levels.OFFICE:
            leased = self._lease.poll(name, request, term=leader.term, now=now)
            return smb.PollReply(digest=digest, table=changed, leased=leased)
        server, self._lease.avoided = self._server.get(), self._in_maintenance()
        first = not server.gateway and not any(share.smb_only for share in table.shares)
        leased = self._lease.poll_for_all(
            name, request, term=leader.term, now=now, recorded=None if first else server.gateway
        )
        if leased:
            server = await self._record(
                smb.Server(gateway=name, host=request.host, port=request.port)
            )
        elif server.gateway == name or not self._lease.is_held(now):
            server = smb.Server()
        return smb.PollReply(digest=digest, table=changed, leased=leased, server=server)

    async def _record(self, holder: smb.Server) -> smb.Server:
        """Store the holder of the lease, unless it is unchanged, and return it with its epoch."""
        stored = self._server.get()
        if replace(holder, epoch=stored.epoch) != stored:
            async with self._server.locked() as latest:
                if replace(holder, epoch=latest.epoch) != latest:
                    await self._server.put(replace(holder, epoch=latest.epoch + 1))
                return self._server.get()
        return stored

    async def _add_share(self, request: admin.SmbShareAdd, _by: str) -> admin.SmbChange:
        return await self._change(lambda table: with_share(table, smb.Share(**asdict(request))))

    async def _remove_share(self, request: admin.SmbShareRemove, _by: str) -> admin.Done:
        if not (await self._change(lambda table: _without_share(table, request.name))).changed:
            raise NotFound(f"there is no share {request.name}; see 'cfs smb share list'")
        return admin.Done()

    async def _list_shares(self, _request: admin.SmbShareList, _by: str) -> admin.SmbShares:
        shares = (await self._read()).shares
        return admin.SmbShares(shares=tuple(admin.SmbShareRow(**asdict(one)) for one in shares))

    async def _add_user(self, request: admin.SmbUserAdd, _by: str) -> admin.SmbChange:
        user = smb.User(
            name=request.name,
            uid=request.uid,
            gid=request.gid,
            groups=request.groups,
            nt_hash=request.secret,
        )
        return await self._change(lambda table: with_user(table, user))

    async def _remove_user(self, request: admin.SmbUserRemove, _by: str) -> admin.Done:
        if not (await self._change(lambda table: _without_user(table, request.name))).changed:
            raise NotFound(f"there is no SMB user {request.name}; see 'cfs smb user list'")
        return admin.Done()

    async def _list_users(self, _request: admin.SmbUserList, _by: str) -> admin.SmbUsers:
        rows = [
            admin.SmbUserRow(name=user.name, uid=user.uid, gid=user.gid, groups=user.groups)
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
    """Add a share or replace the one of that name. Raises Malformed, NotFound."""
    smb.check_share(share)
    smb_domain.check_allow_lists(table, share)
    shares = (*_without_share(table, share.name).shares, share)
    return replace(table, shares=tuple(sorted(shares, key=lambda one: one.name)))


def with_user(table: smb.Table, user: smb.User) -> smb.Table:
    """Add a user or replace the one of that name. Raises Malformed, Refused."""
    smb.check_user(user)
    smb_domain.check_user(table, user)
    others = _without_user(table, user.name).users
    for other in others:
        if other.uid == user.uid:  # Samba derives the security identifier from the uid
            raise Refused(
                f"uid {user.uid} already belongs to SMB user {other.name}; choose another --user"
            )
    return replace(table, users=tuple(sorted((*others, user), key=lambda one: one.name)))


def _without_share(table: smb.Table, name: str) -> smb.Table:
    key = smb.share_key(name)
    return replace(table, shares=tuple(s for s in table.shares if smb.share_key(s.name) != key))


def _without_user(table: smb.Table, name: str) -> smb.Table:
    return replace(table, users=tuple(user for user in table.users if user.name != name))
