"""Counts what the kernel asks for, and how long each answer takes: for a mount that is watched.

It is laid around the table of handlers, so a mount that nobody watches spends nothing on it.
"""

from __future__ import annotations

import errno
import time

from cfs.core.errors import CfsError
from cfs.fs.gateway.fuse.errnos import errno_of
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import UNANSWERED, Opcode
from cfs.fs.gateway.fuse.kernel.replies import Answer, Handler, Later
from cfs.net.histogram import Histogram

_SIZE = 2
"""The place of a READ's and a WRITE's size among their fields."""


class Meter:
    """What one mount was asked for."""

    def __init__(self) -> None:
        self.operations: dict[str, Histogram] = {}
        """By operation, as `opcodes` names them, in small letters."""
        self.errors: dict[str, int] = {}
        """By the errno's name."""
        self.read_bytes = 0
        self.written_bytes = 0

    def wrap(self, table: dict[int, Handler]) -> dict[int, Handler]:
        """Give handlers that are counted."""
        return {
            opcode: handler if opcode in UNANSWERED else self._counted(opcode, handler)
            for opcode, handler in table.items()
        }

    def _counted(self, opcode: int, handler: Handler) -> Handler:
        took = self.operations[Opcode(opcode).name.lower()] = Histogram()
        reads, writes = opcode == Opcode.READ, opcode == Opcode.WRITE
        now = time.perf_counter

        def count(began: float, answer: bytes, asked: int) -> None:
            took.observe(now() - began)
            if reads:
                self.read_bytes += len(answer)
            elif writes:
                self.written_bytes += asked

        def counted(request: Request) -> Answer:
            began = now()
            asked = request.fields[_SIZE] if writes else 0
            try:
                answer = handler(request)
            except CfsError as error:
                self._refused(took, began, error)
                raise
            if isinstance(answer, bytes):
                count(began, answer, asked)
                return answer
            return None if answer is None else wait(answer, began, asked)

        async def wait(later: Later, began: float, asked: int) -> bytes:
            try:
                answer = await later
            except CfsError as error:
                self._refused(took, began, error)
                raise
            count(began, answer, asked)
            return answer

        return counted

    def _refused(self, took: Histogram, began: float, error: CfsError) -> None:
        took.observe(time.perf_counter() - began)
        name = errno.errorcode.get(errno_of(error), "EIO")
        if name != "ESTALE":  # the kernel looks names up again: no program sees it
            self.errors[name] = self.errors.get(name, 0) + 1
