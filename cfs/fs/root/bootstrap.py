"""Creates a cluster's CA, keys and first metadata node in that node's directory.

Nothing runs yet. The directory receives everything that the first start needs: an identity, the
master key, the first map, an administrator's identity under `admin/`, and *genesis*, the command
that creates the cluster. `start_groups` then creates every Raft group with this node as its only
voter, and the first root leader (`leadership`) proposes genesis and removes the file. Other nodes
can join only after genesis is applied, so no other replica can exist while the file does.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role
from cfs.core.errors import Malformed
from cfs.core.ids import SHARD_COUNT_MAX
from cfs.core.kv import MemoryStore
from cfs.core.place import domains
from cfs.core.root import commands, records
from cfs.core.root.machine import RootMachine
from cfs.core.root.map import read_map
from cfs.core.root.sites import SECRET_FOLLOWS, SECRET_LINK
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.root.access.s3 import SECRET_PRIVATE, wrap_private
from cfs.fs.root.runtime.ports import Host
from cfs.fs.root.runtime.vault import SECRET_CUTS, Vault
from cfs.net.certificates import Authority, make_request, new_key
from cfs.net.identity import Identity
from cfs.net.ports import Entropy, WallClock
from cfs.net.wrapping import MASTER_KEY_BYTES

CLUSTER_ID_BYTES = 16
PLACEMENT_COUNT = 1024
PLACEMENT_COUNT_MAX = 65536
SHARD_COUNT = 8
FIRST_NODE = 1


class PrimarySite(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters that a new secondary site inherits from its primary."""

    name: str
    shard_count: int
    volume_key: bytes
    link: dict[str, bytes]
    """The credentials with which this cluster connects to the primary site.

    See `cfs.fs.node.site_link`.
    """
    cuts: int = 0
    """The primary's chunking seed, so that both sites deduplicate data identically."""
    level: int = levels.OLDEST
    """The primary's feature level. A higher one at the secondary would prevent a failback."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's choices for a new cluster."""

    cluster: str
    node: str
    host: str
    port: int
    domain: str = ""
    """The node's failure domain; its name if empty."""
    profile: Profile = Profile(2, 1)
    shard_count: int = SHARD_COUNT
    placement_count: int = PLACEMENT_COUNT
    site: int = 0
    followed: PrimarySite | None = None
    level: int = msgspec.field(default_factory=levels.newest)


def create_cluster(
    directory: Path, plan: Plan, *, clock: WallClock, entropy: Entropy
) -> Membership:
    """Create a cluster with its first metadata node in `directory`; durable on return.

    Raises Refused if the directory already belongs to a node, and Malformed if the plan is invalid.
    """
    _check(plan)
    node_directory = NodeDirectory(directory)
    node_directory.require_empty(gets_key=True)
    now_ms = clock.time_ns() // 1_000_000
    cluster_id = entropy.random_bytes(CLUSTER_ID_BYTES)
    authority = Authority.create(cluster_id, now_s=now_ms // 1000)
    vault = Vault(entropy.random_bytes(MASTER_KEY_BYTES), entropy)
    identity = _identity(authority, Role.META, plan.node, now_ms)
    admin = _identity(authority, Role.ADMIN, "admin", now_ms)
    genesis = _genesis(plan, authority, vault, (identity, admin), now_ms)
    # The first leader raises the cluster to the level of this map.
    first_map = msgspec.structs.replace(map_after(genesis), level=plan.level)

    # The genesis comes first, because it marks the key as unused.
    node_directory.write_genesis(commands.encode(genesis), level=plan.level)
    node_directory.write_master_key(vault.master_key)
    node_directory.save_map(first_map)
    admin_home = NodeDirectory(directory / "admin")
    admin_member = Membership(node_id=0, name="admin", role=Role.ADMIN, cluster_id=cluster_id)
    admin_home.write_identity(admin_member, admin)
    admin_home.save_map(first_map)
    member = Membership(
        node_id=FIRST_NODE,
        name=plan.node,
        role=Role.META,
        cluster_id=cluster_id,
        host=plan.host,
        port=plan.port,
        domain=genesis.node.domain,
    )
    node_directory.write_identity(member, identity)
    return member


def map_after(genesis: commands.CreateCluster) -> ClusterMap:
    """Return the initial cluster map."""
    store = MemoryStore()
    RootMachine().apply(store, 1, commands.encode(genesis)).unwrap()
    first = read_map(store)
    assert first is not None
    return first


def start_groups(host: Host, node_directory: NodeDirectory) -> None:
    """Create the missing Raft groups of a new cluster, before the node starts serving.

    Does nothing unless this node created the cluster and genesis is still pending.
    """
    data = node_directory.genesis()
    if data is None:
        return
    genesis = commands.decode(data)
    assert isinstance(genesis, commands.CreateCluster)
    for group in range(genesis.shard_count + 1):
        if group not in host.groups:
            host.create(group, (genesis.node.node_id,))


def _check(plan: Plan) -> None:
    if not plan.cluster or not plan.node or not plan.host:
        raise Malformed("a cluster needs a name, and its first node needs a name and an address")
    if not levels.OLDEST <= plan.level <= levels.newest():
        raise Malformed(
            f"there is no feature level {plan.level}: "
            f"choose one from {levels.OLDEST} to {levels.newest()}"
        )
    if plan.followed is not None and plan.level < levels.of_records(plan.followed.level):
        raise Malformed(
            f"{plan.followed.name} is at feature level {plan.followed.level}, which a secondary "
            f"at level {plan.level} cannot replicate: omit --level"
        )
    if plan.domain:
        domains.check(plan.domain)
    if not 0 < plan.shard_count <= SHARD_COUNT_MAX:
        raise Malformed(f"a cluster has 1 to {SHARD_COUNT_MAX} shards, not {plan.shard_count}")
    if not 0 < plan.placement_count <= PLACEMENT_COUNT_MAX:
        raise Malformed(f"a cluster has 1 to {PLACEMENT_COUNT_MAX} placement groups")
    data, parity = plan.profile.data, plan.profile.parity
    if data < 1 or parity < (data > 1) or plan.profile.total > 32:
        raise Malformed(
            f"{data}+{parity} is not a valid erasure profile; common profiles are 2+1 and 4+2"
        )


def _identity(authority: Authority, role: Role, name: str, now_ms: int) -> Identity:
    key = new_key()
    certificate = authority.issue(
        make_request(key), role=role.value, name=name, now_s=now_ms // 1000
    )
    return Identity(key, certificate, authority.bundle)


def _genesis(
    plan: Plan,
    authority: Authority,
    vault: Vault,
    identities: tuple[Identity, Identity],
    now_ms: int,
) -> commands.CreateCluster:
    subject, admin = (identity.subject for identity in identities)
    inherited: dict[str, bytes] = {}
    if (followed := plan.followed) is None:
        key = vault.new_volume_key(1)
        inherited[SECRET_CUTS] = vault.new_cuts()
        inherited[SECRET_PRIVATE] = wrap_private(vault, private=True)
    else:
        key = vault.wrap_volume_key(1, followed.volume_key)
        inherited = {
            SECRET_LINK: vault.wrap_named(SECRET_LINK, msgspec.msgpack.encode(followed.link)),
            SECRET_FOLLOWS: followed.name.encode(),
        }
        if followed.cuts:
            inherited[SECRET_CUTS] = vault.new_cuts(followed.cuts)
    node = Node(
        node_id=FIRST_NODE,
        name=plan.node,
        role=Role.META,
        host=plan.host,
        port=plan.port,
        domain=plan.domain or plan.node,
        state=NodeState.IN,
        serial=subject.serial,
    )
    return commands.CreateCluster(
        cluster_id=authority.cluster_id,
        name=plan.cluster,
        site=plan.site,
        shard_count=plan.shard_count,
        placement_count=plan.placement_count,
        profile=plan.profile,
        ca_bundle=authority.bundle,
        created_ms=now_ms,
        node=node,
        certificate_expires_ms=subject.not_after_s * 1000,
        secrets={records.SECRET_CA: vault.wrap_authority(authority), **inherited},
        volume_key=key,
        others=(
            records.CertificateRecord(
                serial=admin.serial,
                role=admin.role,
                name=admin.name,
                node_id=0,
                expires_ms=admin.not_after_s * 1000,
            ),
        ),
    )
