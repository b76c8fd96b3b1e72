"""Applies the `[node]` section of `cfs.toml`, and other nodes' new addresses, to a directory."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from cfs.fs.membership import moves
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node.configuration import FILE_NAME, NodeSection
from cfs.fs.node.quantity import ConfigurationError, check_port, parse_host


def apply_section(node_directory: NodeDirectory, section: NodeSection) -> None:
    """Move a starting node to its configured address. Raises ConfigurationError."""
    member, cluster_map = node_directory.membership(), node_directory.load_map()
    for key, wanted, actual in (
        ("name", section.name, member.name),
        ("role", section.role, member.role),
    ):
        if wanted not in ("", actual):
            raise ConfigurationError(
                f"{node_directory.path / FILE_NAME}: node.{key} is {wanted}, "
                "but the certificate says "
                f"{actual}: restore the value, because only a new join can change it"
            )
    node = None if cluster_map is None else cluster_map.node(member.node_id)
    if cluster_map is None or node is None:
        return
    host, port = section.host or member.host, section.port or member.port
    if (host, port) == (member.host, member.port):
        return
    host, port = parse_host(host), check_port(port)
    processes = [(n, (host, n.port)) for n in cluster_map.nodes if n.parent == node.node_id]
    node_directory.write_moves(
        moves.extended(node_directory.moves(), [(node, (host, port)), *processes])
    )
    node_directory.write_membership(msgspec.structs.replace(member, host=host, port=port))


def move_hosts(node_directory: NodeDirectory, hosts: Mapping[str, str]) -> set[str]:
    """Record that machines have new addresses, and return the old ones that the map contains.

    The addresses are those of the map, so that a repeated exchange of two does not undo itself.
    """
    cluster_map = node_directory.load_map()
    nodes = [node for node in cluster_map.nodes if node.host in hosts] if cluster_map else []
    if nodes:
        targets = [(node, (hosts[node.host], node.port)) for node in nodes]
        node_directory.write_moves(moves.extended(node_directory.moves(), targets))
    return {node.host for node in nodes}
