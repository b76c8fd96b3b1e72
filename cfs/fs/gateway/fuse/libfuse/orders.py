"""Orders of `cfs` commands to a pyfuse3 mount: given and answered as an extended attribute."""

from __future__ import annotations

import errno
from typing import Any

import pyfuse3

from cfs.fs.gateway.fuse.libfuse.handlers import Gate, answering
from cfs.fs.gateway.fuse.orders import ATTRIBUTE, carry_out

ANSWERS_MAX = 64
"""Answers that wait to be read."""
_NAME = ATTRIBUTE.encode()


class OrderlyGate(Gate):
    """The request handlers, and orders."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._answers: dict[tuple[int, int], bytes] = {}
        """The last answer to each thread, by user and thread."""

    @answering
    async def setxattr(self, inode: int, name: bytes, value: bytes, ctx: Any) -> None:
        """Carry an order out; set any other attribute."""
        if name != _NAME:
            await super().setxattr(inode, name, value, ctx)
            return
        inner = self._inner(inode)
        caller = self.permissions.credentials(ctx)  # the kernel checks no order
        answer = await carry_out(self.files, self.root, inner, caller, value)
        whose = ctx.uid, ctx.pid
        self._answers.pop(whose, None)
        while len(self._answers) >= ANSWERS_MAX:
            del self._answers[next(iter(self._answers))]
        self._answers[whose] = answer

    @answering
    async def getxattr(self, inode: int, name: bytes, ctx: Any) -> bytes:
        """Give the answer to this thread's last order; any other attribute."""
        if name != _NAME:
            return await super().getxattr(inode, name, ctx)
        answer = self._answers.get((ctx.uid, ctx.pid))
        if answer is None:
            raise pyfuse3.FUSEError(errno.ENODATA)
        return answer
