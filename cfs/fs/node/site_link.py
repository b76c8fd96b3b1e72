"""The replication link: this site's identity in the peer cluster, and the connection to it.

The identity is a node directory, `DIR/site`, which the root leader uses. The root group stores its
files as an encrypted secret, again whenever the certificate or the peer's addresses change. Every
replica keeps a copy of the directory, so that `cfs node readdress` reaches the next leader too.
"""

from __future__ import annotations

import functools
import secrets
import shutil
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec
import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.insight import KEEP_OPEN, ExportState, ExportStateReply
from cfs.core.api.meta import Recall, RecallReply
from cfs.core.api.methods import CLIENT_RECALL, SITE_EXPORT, Method, ReplyT, RequestT
from cfs.core.api.root import GetVolumeKeysReply
from cfs.core.errors import (
    CfsError,
    Malformed,
    NotFound,
    Refused,
)
from cfs.core.kv import Reader
from cfs.core.root import commands
from cfs.core.root.machine import read_secret
from cfs.core.root.sites import SECRET_LINK
from cfs.fs.client.files import Files
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters
from cfs.fs.data.nodes import Nodes
from cfs.fs.disk.whole import make_directory, write_whole
from cfs.fs.membership.directory import NodeDirectory, decode_map
from cfs.fs.membership.join import join
from cfs.fs.node.client_node import connect
from cfs.fs.node.configuration import Configuration, NodeSection, write_configuration
from cfs.fs.node.process import Process
from cfs.fs.root.bootstrap import PrimarySite
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import VOLUME_KEY_BYTES, Vault
from cfs.net.certificates import subject_of
from cfs.net.handlers import Handler, handles
from cfs.net.identity import Identity
from cfs.net.idle_timeout import IdleTimeoutCalls
from cfs.net.periodic import run_periodically
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

DIRECTORY = "site"
_IDENTITY = "identity/identity.pem"
FILES = (_IDENTITY, "identity/ca.pem", "identity/member", "map", "cfs.toml")
PIECE_S = 60.0
BEGIN_S = 90.0
KEEP_S = 5.0
POLL_S = 2.0
VISIT_EVERY_S = 30.0
"""How often a site that has no other reason to call its peer fetches the peer's addresses."""
VISIT_S = 5.0
"""The duration of such a connection, which suffices to renew its certificate."""


def enrol(token: str, directory: Path, name: str) -> dict[str, bytes]:
    """Join the peer site's cluster and return the identity files. Blocks."""
    shutil.rmtree(directory, ignore_errors=True)
    try:
        trio.run(_join, token, directory, name)
    except (Refused, Malformed) as error:
        raise type(error)(_reword_for_invitation(str(error))) from None
    write_configuration(directory, Configuration(node=NodeSection(name=name, role="site")))
    return files_of(directory)


def inherited(
    directory: Path, name: str, link: dict[str, bytes], keys: GetVolumeKeysReply
) -> PrimarySite:
    """Return the parameters that a newly enrolled secondary inherits from the primary."""
    peer_map = NodeDirectory(directory).load_map()
    assert peer_map is not None
    if peer_map.name == name:
        raise Refused(f"the other site is named {name}, too: give this one another --name")
    first = keys.keys.get(1) or secrets.token_bytes(VOLUME_KEY_BYTES)  # key 1 is retired and unused
    return PrimarySite(
        name=peer_map.name,
        shard_count=peer_map.shard_count,
        volume_key=first,
        link=link,
        cuts=keys.cuts,
        level=peer_map.level,
    )


def _reword_for_invitation(message: str) -> str:
    """Reword an error about a join token, from any release, to refer to a site invitation."""
    for word, ours in (
        ("this token", "this invitation"),
        ("the token", "the invitation"),
        ("cfs node token", "cfs site invite, at the primary site"),
    ):
        message = message.replace(word, ours)
    return message


async def _join(token: str, directory: Path, name: str) -> None:
    await join(token, directory, name=name, role="site")


def files_of(directory: Path) -> dict[str, bytes]:
    """Read the files that make up a site's identity."""
    return {name: (directory / name).read_bytes() for name in FILES}


class SiteLinks:
    """Creates connections to the peer site for this node's cluster leader."""

    def __init__(self, directory: Path, vault: Callable[[], Vault]) -> None:
        self._directory = directory / DIRECTORY
        self._vault = vault
        self._changing = trio.Lock()
        """Held while the directory and the stored copy are made to agree."""
        self._copied = b""
        """The stored secret that was last written to the directory."""
        self._connections = 0
        self._visit = trio.CancelScope()
        self._must_show = False
        """Whether the peer has yet to see a stored certificate. Its CA rotation waits for that."""

    async def run(self, replica: RootReplica) -> None:
        """Keep the directory and the stored copy current until cancelled."""
        visit_at = trio.current_time() + VISIT_EVERY_S

        async def step() -> None:
            nonlocal visit_at
            if replica.group is None:
                return
            await self._copy(replica)
            if not (self._copied and replica.leads):
                return
            with suppress(CfsError):  # replication reports a peer that is unreachable
                await self._keep(replica)
                if self._must_show or (not self._connections and trio.current_time() >= visit_at):
                    self._must_show = False
                    visit_at = trio.current_time() + VISIT_EVERY_S
                    await self._visit_peer(replica)

        await run_periodically(
            step,
            POLL_S,
            rests=lambda: not self._copied,
            worker=Worker("site-link"),
            failure_event="site_link_not_copied",
            tolerate=(CfsError, OSError),
        )

    async def enrol(self, replica: RootReplica, token: str) -> None:
        """Join the peer site's cluster, and store the credentials in the root Raft group."""
        name = replica.cluster().name
        self._visit.cancel()
        async with self._changing:
            self._copied = b""
            files = await trio.to_thread.run_sync(enrol, token, self._directory, name)
            await self._store_identity(replica, files)

    def known(self, state: Reader) -> bool:
        """Return whether credentials for a peer site are stored."""
        try:
            return bool(read_secret(state, SECRET_LINK))
        except NotFound:
            return False

    async def forget(self, replica: RootReplica) -> None:
        """Delete the credentials for the peer site."""
        self._visit.cancel()
        async with self._changing:
            await replica.propose(commands.PutSecret(name=SECRET_LINK, blob=b""))
            await self._remove()

    @asynccontextmanager
    async def connect(self, replica: RootReplica) -> AsyncIterator[SiteLink]:
        """Connect to the other site. Raises NotFound when there is none, Unavailable."""
        await self._copy(replica, always=True)
        if not self._copied:
            raise NotFound("no other site is configured: add one with cfs site invite")
        self._connections += 1
        try:
            async with linked(lambda handlers: Process(self._directory, handlers=handlers)) as link:
                yield link
        finally:
            self._connections -= 1
            # Save a renewed certificate even if the link is cancelled.
            with trio.move_on_after(KEEP_S, shield=True), suppress(CfsError, FileNotFoundError):
                await self._keep(replica)

    async def _visit_peer(self, replica: RootReplica) -> None:
        self._visit = trio.move_on_after(VISIT_S)
        with self._visit:
            async with self.connect(replica) as link:
                await link.refresh()
                await link.show_certificate()
                await trio.sleep_forever()

    async def _copy(self, replica: RootReplica, *, always: bool = False) -> None:
        """Bring the directory up to date with the stored files, or remove it if they are gone."""
        async with self._changing:
            if not self.known(replica.state):
                if self._copied:
                    await self._remove()
            elif (secret := read_secret(replica.state, SECRET_LINK)) != self._copied or always:
                await trio.to_thread.run_sync(self._write, self._stored(replica))
                self._copied = secret

    async def _keep(self, replica: RootReplica) -> None:
        """Store the directory's files if they have a newer certificate or newer addresses."""
        async with self._changing:
            if self.known(replica.state):
                files = await trio.to_thread.run_sync(files_of, self._directory)
                if await trio.to_thread.run_sync(_is_newer, files, self._stored(replica)):
                    await self._store_identity(replica, files)
                    self._must_show = True

    async def _remove(self) -> None:
        self._copied = b""
        await trio.to_thread.run_sync(
            functools.partial(shutil.rmtree, self._directory, ignore_errors=True)
        )

    def _stored(self, replica: RootReplica) -> dict[str, bytes]:
        packed = self._vault().unwrap_named(replica.state, SECRET_LINK)
        return msgspec.msgpack.decode(packed, type=dict[str, bytes])

    async def _store_identity(self, replica: RootReplica, files: dict[str, bytes]) -> None:
        blob = self._vault().wrap_named(SECRET_LINK, msgspec.msgpack.encode(files))
        await replica.propose(commands.PutSecret(name=SECRET_LINK, blob=blob))

    def _write(self, files: dict[str, bytes]) -> None:
        """Write the stored files, but keep a certificate or a map that is at least as new."""
        wanted = dict(files)
        with suppress(CfsError):
            existing = Identity.load(self._directory / "identity")
            if existing.subject.renew_at_s >= subject_of(files[_IDENTITY]).renew_at_s:
                wanted = {"map": files["map"]}
        with suppress(CfsError):
            here, stored = NodeDirectory(self._directory).load_map(), _map_of(files)
            if here and here.cluster_id == stored.cluster_id and here.epoch >= stored.epoch:
                del wanted["map"]
        for name, data in wanted.items():
            path = self._directory / name
            if not path.exists() or path.read_bytes() != data:
                make_directory(path.parent)
                write_whole(path, data, mode=0o600)


def _map_of(files: dict[str, bytes]) -> ClusterMap:
    return decode_map(files["map"], "the map of the other site")


def _is_newer(files: dict[str, bytes], stored: dict[str, bytes]) -> bool:
    """Return whether a directory has another certificate, or later addresses of metadata nodes."""

    def addresses(cluster_map: ClusterMap) -> set[tuple[int, str, int]]:
        return {(n.node_id, n.host, n.port) for n in cluster_map.nodes if n.is_meta_node}

    if files[_IDENTITY] != stored[_IDENTITY]:
        return True
    here, there = _map_of(files), _map_of(stored)
    return here.epoch > there.epoch and addresses(here) != addresses(there)


@asynccontextmanager
async def linked(make: Callable[[Mapping[str, Handler]], Process]) -> AsyncIterator[SiteLink]:
    """Connect to the peer site's cluster as one of its members; yield the replication link."""
    clients: list[Files] = []

    async def recall(context: object, request: Recall, payload: object) -> RecallReply:
        return await clients[0].on_recall(context, request, payload)

    process = make(handles(CLIENT_RECALL, recall))
    async with open_tasks() as nursery:
        await nursery.start(process.pool.run)
        await nursery.start(process.view.run)
        nursery.start_soon(process.renew)
        yield SiteLink(process, clients)
        nursery.cancel_scope.cancel()


class Incoming:
    """A stream of metadata records exported by the peer site.

    Implements `cfs.fs.root.sites.link.Incoming`.
    """

    def __init__(
        self, pool: Calls, node: int, request: ExportState, reply: ExportStateReply
    ) -> None:
        self._pool = pool
        self._node = node
        self._request = msgspec.structs.replace(request, token=reply.token)
        self._ended = False
        self.whole = reply.whole

    async def next(self) -> bytes | None:
        """Return the next batch of exported metadata records, or None at the end."""
        if self._ended:
            return None
        request = self._request
        reply, piece = await self._pool.call(self._node, SITE_EXPORT, request, timeout_s=PIECE_S)
        self._request = msgspec.structs.replace(request, sequence=request.sequence + 1)
        self._ended = reply.end
        return bytes(piece) if piece or not request.sequence else None

    async def keep_open(self) -> None:
        """Send the peer site a keep-alive for the metadata export stream."""
        request = msgspec.structs.replace(self._request, sequence=KEEP_OPEN)
        await self._pool.call(self._node, SITE_EXPORT, request, timeout_s=PIECE_S)


class SiteLink:
    """A connection to the peer site's cluster, for replication.

    Implements `cfs.fs.root.sites.link.Link`.
    """

    def __init__(self, process: Process, clients: list[Files]) -> None:
        self._process = process
        self._clients = clients
        self._calls = IdleTimeoutCalls(process.pool)
        self._nodes = Nodes(lambda: process.view.map)
        self.fragments = Fragments(
            client=FragmentClient(self._calls),
            nodes=self._nodes,
            refresh=process.view.refresh,
            counters=ReadCounters(),
        )

    @property
    def map(self) -> ClusterMap:
        """The peer site's cluster map."""
        return self._process.view.map

    async def refresh(self) -> None:
        """Fetch the peer site's cluster map. Raises Unavailable."""
        await self._process.view.refresh()

    async def show_certificate(self) -> None:
        """Let each of the peer site's metadata nodes see this link's certificate."""
        await self._process.view.ask_all()

    async def call(
        self, method: Method[RequestT, ReplyT], request: RequestT, *, timeout_s: float = 15.0
    ) -> ReplyT:
        """Call a method on the peer site's cluster leader."""
        return await self._process.leader.call(
            method, request, timeout_s=timeout_s, attempt_s=timeout_s
        )

    async def client(self, nursery: trio.Nursery) -> Files:
        """Create a client that reads the peer site's file system."""
        return await connect(
            self._process, nursery, self._clients.append, beside=True, reads=self._calls
        )

    async def export(self, group: int, mark: int, since: int, after: bytes = b"") -> Incoming:
        """Start fetching a Raft group's metadata from the peer site, as of a recovery point."""
        request = ExportState(group=group, mark=mark, since=since, after=after)
        node, reply = await self._process.leader.begin(
            group, SITE_EXPORT, request, timeout_s=BEGIN_S, attempt_s=PIECE_S
        )
        return Incoming(self._calls, node, request, reply)
