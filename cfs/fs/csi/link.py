"""Calls the cluster with a provisioner's token, and keeps no state on disk.

The token's file is read for every call, so an updated Secret takes effect without a restart.
"""

from __future__ import annotations

from pathlib import Path

import trio

from cfs.core.api import root
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_ENROL_NODE, ROOT_GRANT, Method, ReplyT, RequestT
from cfs.core.api.provisioning import EnrolNode, GetGrant
from cfs.core.errors import DeadlineExceeded, Malformed, Refused, Unavailable
from cfs.fs.membership.by_address import call_by_address
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.node.configuration import Configuration, NodeSection, write_configuration
from cfs.fs.node.saved_text import read_secret
from cfs.net.certificates import make_request, new_key
from cfs.net.identity import Identity
from cfs.net.tls import TlsTransport
from cfs.net.token import Token, decode_token

TIMEOUT_S = 60.0
ATTEMPT_S = 30.0
"""How long the leader may work on a request before it is sent again."""
CALLS_MAX = 16
"""The calls in flight. Each has a connection, and all users of a token share a limit of 128."""
_ADVICE = "create one with cfs node token --role provisioner, and put it into the Secret"


class Link:
    """A provisioner's access to its cluster. Raises Refused or OSError for a bad token file."""

    def __init__(self, token_file: Path) -> None:
        self._file = token_file
        self._calls = trio.CapacityLimiter(CALLS_MAX)
        self._text = b""
        self._token: Token
        self._transport: TlsTransport
        self._addresses: tuple[tuple[str, int], ...] = ()
        """The metadata nodes, with the last known leader first."""
        self._load()

    @property
    def provisioner(self) -> str:
        """The name in the token."""
        return self._load().identity.subject.name

    @property
    def cluster_id(self) -> bytes:
        """The id of the token's cluster."""
        return self._load().cluster_id

    async def call(self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call the root leader, through elections. Raises its error, or Unavailable."""
        async with self._calls:
            token = self._load()
            try:
                reply = await call_by_address(
                    self._transport,
                    tuple(dict.fromkeys((*self._addresses, *token.addresses))),
                    method,
                    request,
                    timeout_s=TIMEOUT_S,
                    attempt_s=ATTEMPT_S,
                    needless=self._learn,
                )
            except DeadlineExceeded as error:
                raise Unavailable(str(error)) from None
        assert reply is not None
        return reply

    async def volumes(self) -> tuple[str, ...]:
        """Return the CFS volumes that the provisioner may use."""
        return (await self.call(ROOT_GRANT, GetGrant())).volumes

    async def enrol(
        self, directory: Path, *, node: str, volume: str, replaces: int = 0
    ) -> Membership:
        """Write the directory of a client that can mount one CFS volume; durable on return.

        The member whose certificate has the serial number `replaces` is revoked, and passes on its
        name. Raises Refused if the directory holds a member already.
        """
        home, key = NodeDirectory(directory), new_key()
        home.require_empty()
        request = EnrolNode(node=node, volume=volume, csr=make_request(key), replaces=replaces)
        reply = await self.call(ROOT_ENROL_NODE, request)
        identity = Identity(key, reply.certificate, reply.ca_bundle)
        name = identity.subject.name
        member = Membership(
            node_id=0,
            name=name,
            role=Role.CLIENT.value,
            cluster_id=reply.cluster_id,
            host="",
            port=0,
            domain=node,
            authority=reply.map.authority,
        )
        home.write_pending_key(key)  # which creates the directory
        home.save_map(reply.map)
        write_configuration(directory, Configuration(node=NodeSection(name=name, role=member.role)))
        home.write_identity(member, identity)
        return member

    def _load(self) -> Token:
        if (text := self._file.read_bytes()) != self._text or not text:
            try:
                token = decode_token(read_secret(text))
            except Malformed as error:
                raise Refused(f"{self._file}: {error}; {_ADVICE}") from None
            if token.role != Role.PROVISIONER:
                raise Refused(f"{self._file} holds a token for the role {token.role}; {_ADVICE}")
            self._text, self._token, self._addresses = text, token, ()
            self._transport = TlsTransport(token.identity)
        return self._token

    def _learn(self, reply: root.GetMapReply) -> bool:
        """Remember the current metadata nodes, which may have replaced those in the token."""
        if reply.map is not None:
            metas = [node for node in reply.map.nodes if node.is_meta_node]
            metas.sort(key=lambda node: node.node_id != reply.root_leader)
            self._addresses = tuple((node.host, node.port) for node in metas)
        return False
