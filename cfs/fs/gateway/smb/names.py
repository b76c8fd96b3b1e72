r"""Shows Samba the names that Windows forbids in the spelling of macOS and Linux clients.

Those clients send `:` as U+F022, and likewise control characters, `"*<>?\|` and a final space or
period. The mount stores the real characters, so that every protocol sees the same name.

Releases before feature level 7 stored the clients' spelling. Such a name still works, and takes
precedence if both exist. That is why Samba's `catia` module is not used: it would hide them.
"""

from __future__ import annotations

import errno
import re
from functools import partial

from cfs.core.errors import FsError
from cfs.core.meta.entries import DOTS, NAME_BYTES_MAX
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel.adapter import Table, result_of
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult

_FORBIDDEN = re.compile(rb'[\x01-\x1f"*:<>?\\|]|[ .]\Z')
_SUBSTITUTE = re.compile(rb"\xef\x80[\x81-\xa9]")
_TO_SHOWN = {
    bytes([byte]): chr(0xF001 + index).encode()
    for index, byte in enumerate(bytes(range(1, 0x20)) + b'"*:<>?\\| .')
}
_TO_STORED = {substitute: byte for byte, substitute in _TO_SHOWN.items()}
_RENAMES = (Opcode.RENAME, Opcode.RENAME2)
_WITH_NAME = (
    Opcode.LOOKUP,
    Opcode.CREATE,
    Opcode.MKNOD,
    Opcode.MKDIR,
    Opcode.SYMLINK,
    Opcode.LINK,
    Opcode.UNLINK,
    Opcode.RMDIR,
    *_RENAMES,
)


def shown(name: bytes) -> bytes:
    """Return the clients' spelling of a stored name.

    A name is left to Samba's own 8.3 substitutes if that spelling is too long or ambiguous.
    """
    if not _FORBIDDEN.search(name) or name in DOTS or _SUBSTITUTE.search(name):
        return name
    spelled = _FORBIDDEN.sub(lambda found: _TO_SHOWN[found[0]], name)
    return spelled if len(spelled) <= NAME_BYTES_MAX else name


def stored(name: bytes) -> bytes:
    """Return the name to store for a client's spelling; the inverse of `shown`."""
    real = _SUBSTITUTE.sub(lambda found: _TO_STORED[found[0]], name)
    return real if shown(real) == name else name


async def shown_in(files: Files, parent: int, name: bytes) -> bytes:
    """Return the name that leads Samba to a directory entry."""
    spelled = shown(name)
    return name if spelled == name or await _exists(files, parent, spelled) else spelled


def translating(table: Table, files: Files) -> Table:
    """Wrap a dispatch table so that it accepts the clients' spelling."""
    return table | {int(code): partial(_handle, files, table[code]) for code in _WITH_NAME}


def _handle(files: Files, handler: Handler, request: Request) -> HandlerResult:
    parents = (request.node, request.fields[0]) if request.opcode in _RENAMES else (request.node,)
    if any(map(_SUBSTITUTE.search, request.names[: len(parents)])):
        return _translate(files, handler, request, parents)
    return handler(request)


async def _translate(
    files: Files, handler: Handler, request: Request, parents: tuple[int, ...]
) -> bytes:
    names = list(request.names)
    for index, parent in enumerate(parents):
        real = stored(names[index])
        if real != names[index] and not await _exists(files, parent, names[index]):
            names[index] = real
    request.names = names
    return await result_of(handler(request))


async def _exists(files: Files, parent: int, name: bytes) -> bool:
    try:
        await files.lookup(parent, name)
    except FsError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return True
