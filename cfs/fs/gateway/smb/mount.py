"""How the gateway's private mount differs from an ordinary one; a `fuse.kernel.adapter.Adapter`."""

from __future__ import annotations

import stat
from functools import partial

from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel.adapter import Table
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult
from cfs.fs.gateway.smb import forks, names, set_ids
from cfs.fs.gateway.smb.durability import durable
from cfs.fs.gateway.smb.entrances import Entrances
from cfs.fs.gateway.smb.fence import Fence
from cfs.fs.gateway.smb.limiting import limited
from cfs.fs.gateway.smb.permissions.overlay import WindowsPermissions
from cfs.fs.gateway.smb.permissions.trustees import Trustees

_UMASK = 0o022
"""Samba's `acl_xattr` module removes these bits from the configured masks."""


class SambaMount:
    """Stacks volumes, limits, the fence, the clients' spelling, forks, team modes, durability."""

    def __init__(self, files: Files, trustees: Trustees) -> None:
        self.overlay = WindowsPermissions(files, trustees)
        self.fence = Fence(files)
        self.entrances = Entrances(files)
        self.macs = False
        """Whether names and forks are translated, which gateways of earlier releases do not do."""
        self._files = files

    def wrap(self, table: Table) -> Table:
        plain = set_ids.clearing(durable(self.overlay.wrap(table), self._files), self._files)
        plain[Opcode.CREATE] = partial(_for_team, plain[Opcode.CREATE], 1, 0o776)
        plain[Opcode.MKDIR] = partial(_for_team, plain[Opcode.MKDIR], 0, 0o777)
        for_macs = names.translating(forks.converting(plain, self._files), self._files)
        either: Table = {
            code: partial(self._choose, plain[code], handler)
            for code, handler in for_macs.items()
            if handler is not plain[code]
        }
        return self.entrances.wrap(limited(self.fence.wrap(plain | either), self._files))

    def shown(self, name: bytes) -> bytes:
        return names.shown(name) if self.macs else name

    def _choose(self, plain: Handler, for_macs: Handler, request: Request) -> HandlerResult:
        return (for_macs if self.macs else plain)(request)


def _for_team(create: Handler, field: int, widest: int, request: Request) -> HandlerResult:
    """Turn Samba's `create mask` into a umask, so that a default ACL overrides it.

    Samba would cut the ACL's mask down to it, and a team could not write to each other's files.
    """
    fields = list(request.fields)
    mode, umask = fields[field : field + 2]
    fields[field : field + 2] = mode | widest, umask | _UMASK | (0o777 & ~stat.S_IMODE(mode))
    request.fields = tuple(fields)
    return create(request)
