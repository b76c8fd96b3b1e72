"""The NFS procedures that list directories: READDIR and READDIRPLUS.

A cookie derives from the entry's name, so a listing continues at any gateway and across changes of
the directory. No state is kept between calls, and the cookie verifier is always zero.
"""

from __future__ import annotations

import stat

from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.core.meta.keys import OFFSET_MAX
from cfs.fs.client.directories import READDIR_ENTRIES
from cfs.fs.client.files import Files
from cfs.fs.client.listing import Listed
from cfs.fs.client.numbers import reported
from cfs.fs.gateway.nfs.encoding import OK, TOO_SMALL, post_op
from cfs.fs.gateway.nfs.exports import ExportTable, Target
from cfs.net.oncrpc.message import Call
from cfs.net.oncrpc.xdr import FALSE, TRUE, opaque, u32, u64

PAGE_BYTES_MAX = 128 << 10
"""The largest reply, which bounds the time for which one call occupies the event loop."""
_ENTRY_BYTES_MIN, _PLUS_BYTES_MIN = 28, 156
_DOT, _DOT_DOT = 1, 2
"""The cookies that the shards reserve for `.` and `..`."""


class Listing:
    """Handles the NFS procedures READDIR and READDIRPLUS, one method for each."""

    def __init__(self, files: Files, exports: ExportTable) -> None:
        self._files = files
        self._exports = exports

    async def readdir(self, call: Call) -> bytes:
        return await self._list(call, plus=False)

    async def readdirplus(self, call: Call) -> bytes:
        return await self._list(call, plus=True)

    async def _list(self, call: Call, *, plus: bool) -> bytes:
        target, arguments = await self._exports.target(call), call.arguments
        cookie, _verifier, limit = arguments.u64(), arguments.u64(), arguments.u32()
        if plus:
            limit = arguments.u32()  # the first count is only a hint
        head = OK + post_op(target.attr, target.fsid) + u64(0)
        room = min(limit, PAGE_BYTES_MAX) - len(head) - 8
        handle = await self._files.opendir(target.attr.ino, caller=target.caller)
        try:
            entries, end = await self._fill(
                target, handle, min(cookie, OFFSET_MAX), room, plus=plus
            )
        finally:
            self._files.try_releasedir(handle)
        if not entries and not end:
            raise FsError(TOO_SMALL)
        return b"".join((head, *entries, FALSE, u32(end)))

    async def _fill(
        self, target: Target, handle: int, cookie: int, room: int, *, plus: bool
    ) -> tuple[list[bytes], bool]:
        """Encode the directory entries that fit into `room` bytes of an NFS reply.

        Also returns whether they are the last.
        """
        directory = target.attr
        # A handle would bypass the directory's search permission.
        detailed = plus and access.permits(directory, target.caller, access.SEARCH)
        above = directory.ino if directory.ino == target.export.ino else directory.parent
        page = [
            Listed(b".", directory.ino, stat.S_IFDIR, _DOT, directory),
            Listed(b"..", above, stat.S_IFDIR, _DOT_DOT, None),
        ][cookie:]
        entries: list[bytes] = []
        while True:
            for listed in page:
                entry = TRUE + u64(reported(listed.ino)) + opaque(listed.name) + u64(listed.cookie)
                if plus:
                    entry += self._details(target, listed) if detailed else FALSE + FALSE
                room -= len(entry)
                if room < 0:
                    return entries, False
                entries.append(entry)
                cookie = listed.cookie
            count = max(0, room) // (_PLUS_BYTES_MIN if detailed else _ENTRY_BYTES_MIN) + 1
            after = cookie if cookie > _DOT_DOT else 0
            page = await self._files.readdir(
                handle, after, min(count, READDIR_ENTRIES), plain=not detailed, prompt=detailed
            )
            if not page:
                return entries, True

    def _details(self, target: Target, listed: Listed) -> bytes:
        if listed.attr is None:
            return FALSE + FALSE
        handle = self._exports.handle(target.export, listed.attr)
        return post_op(listed.attr, target.fsid) + TRUE + opaque(handle)
