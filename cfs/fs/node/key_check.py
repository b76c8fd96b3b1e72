"""Checks a starting metadata node's master key against the secrets that it must unwrap."""

from __future__ import annotations

from collections.abc import Iterator

from cfs.core.errors import NotFound
from cfs.core.ids import ROOT_GROUP
from cfs.core.raft.message import EntryKind
from cfs.core.root import commands
from cfs.core.root.machine import read_secret
from cfs.core.root.records import SECRET_CA
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.state.state import State
from cfs.fs.root.runtime.vault import Vault


def opens_secrets(home: NodeDirectory, log: Wal, state: State) -> bool:
    """Return whether the node's key, or the next one, unwraps the CA; also if it has none yet.

    Call this before a `Host` takes the log over. Blocks, and raises Corrupt.
    """
    if (group := state.groups.get(ROOT_GROUP)) is None:
        return True
    try:
        stored = read_secret(group, SECRET_CA)
    except NotFound:
        return True
    keys = [key for key in (home.master_key(), home.next_master_key()) if key]

    def opens(blob: bytes) -> bool:
        return any(Vault.can_unwrap(key, SECRET_CA, blob) for key in keys)

    return opens(stored) or any(map(opens, _rewrapped(log, group.applied)))


def _rewrapped(log: Wal, applied: int) -> Iterator[bytes]:
    """Yield the CA of each rotation that has not reached the state store."""
    replayed = log.replayed.get(ROOT_GROUP)
    for entry in replayed.entries if replayed else ():
        if entry.index > applied and entry.kind is EntryKind.COMMAND:
            command = commands.decode(entry.data)
            if isinstance(command, commands.PutSecret) and command.name == SECRET_CA:
                yield command.blob
