"""Finds the keys of `cfs.toml` that have no effect on a member, so that they can be reported.

They are not refused, because earlier releases started with them, and `cfs node join` wrote some.
"""

from __future__ import annotations

import dataclasses

from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.fs.node.configuration import Configuration

_ALL, _NODES = frozenset(Role), frozenset({Role.META, Role.STORAGE})
_READ_BY = {
    "node.host": _NODES,
    "node.port": _NODES,
    "node.domain": _NODES,
    "storage": frozenset({Role.STORAGE}),
    "meta": frozenset({Role.META}),
    "client": _ALL - {Role.STORAGE},  # the jobs of a metadata node use a client
    "client.binding": _ALL - _NODES,
    "client.disk_cache_dir": _ALL - _NODES,
    "client.disk_cache_bytes": _ALL - _NODES,
    "s3": _ALL - {Role.STORAGE, Role.GATEWAY},
}
"""The roles that use a key or a section. All roles use the others."""


def keys_of_other_roles(configuration: Configuration, role: str) -> tuple[str, ...]:
    """Describe the keys that are set although a role does not use them."""
    if role not in _ALL:  # a process such as the console, which borrows a member's directory
        return ()
    keys = []
    for section in dataclasses.fields(configuration):
        values, roles = getattr(configuration, section.name), _READ_BY.get(section.name, _ALL)
        for field in dataclasses.fields(values):
            key = f"{section.name}.{field.name}"
            if getattr(values, field.name) != field.default and role not in _READ_BY.get(
                key, roles
            ):
                keys.append(key)
    return tuple(f"delete {key}, which the role {role} does not use" for key in keys)


def keys_of_later_levels(configuration: Configuration, level: int) -> tuple[str, ...]:
    """Describe the keys that are set although the cluster's feature level is too low for them."""
    if not configuration.storage.index_dir or level >= levels.LARGE_DISKS:
        return ()
    return (
        f"storage.index_dir needs feature level {levels.LARGE_DISKS}; run cfs admin upgrade finish",
    )


def edited_domain(configuration: Configuration, *, joined: str, current: str) -> tuple[str, ...]:
    """Describe a `node.domain` that is neither the domain of the join nor the current one."""
    wanted = configuration.node.domain
    if wanted in ("", joined, current):
        return ()
    return (f"node.domain is {wanted}, but the node is in {current}; use cfs node set --domain",)
