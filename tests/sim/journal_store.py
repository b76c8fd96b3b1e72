"""An in-memory twin of the engine's journal store, and the links of a simulated metadata node.

`tests/contract/test_journal_store.py` holds the twin and the engine to one contract.
"""

from __future__ import annotations

import errno
import inspect
from typing import Any

import msgspec
from msgspec.structs import replace

from cfs.core.api.methods import META_JOURNAL
from cfs.fs.meta.log.log_writer import _nothing
from cfs.fs.meta.log.tail import Grant, Reclaimed, Tail
from cfs.fs.meta.log.wal_format import PADDED, Kind, Record, encode_batch


class Write:
    """A record that the store has taken. `reply` is set when it is durable."""

    def __init__(self, grant: Grant, body: bytes, batch: bytes) -> None:
        self.grant, self.body, self.batch = grant, body, batch
        self.reply: bytes | None = None


class MemoryStore:
    """Implements `JournalStore`. Anything may happen between `begin` and `finish`."""

    def __init__(self) -> None:
        self.grants: dict[tuple[int, bytes], tuple[Grant, list[bytes]]] = {}
        self.writing: Write | None = None
        self.may_write = False
        self._file: Any = None
        self._tail = Tail(0, 0, 0, 0)
        self._written: list[tuple[int, bytes]] = []
        self._errno = 0

    def grant(self, grant: Grant) -> None:
        assert (grant.group, grant.prefix) not in self.grants
        self.grants[grant.group, grant.prefix] = grant, []

    def revoke(self, group: int, prefix: bytes) -> list[bytes]:
        return self.grants.pop((group, prefix))[1]

    def lend(self, file: Any, tail: Tail) -> None:
        assert self._file is None
        self._file, self._tail, self._written, self._errno = file, tail, [], 0
        self.may_write = True

    def recall(self) -> bool:
        self.may_write = False
        return self.writing is None

    def reclaim(self) -> Reclaimed:
        self.finish(self.writing)
        self._file, self.may_write = None, False
        return self._tail.offset, self._written, self._errno

    def begin(self, member: str, message: bytes) -> Write | None:
        """Take a record, or return None to leave it to Python."""
        sequence, offset, number, end = self._tail
        for grant, taken in self.grants.values() if self.may_write and not self.writing else ():
            if grant.member != member or not message.startswith(grant.prefix):
                continue
            fields = grant.serial + len(taken), msgspec.Raw(grant.terms), message
            body = msgspec.msgpack.encode(fields)
            records = [Record(Kind.GRANTED, grant.group, fields), PADDED]
            batch = b"".join(encode_batch(records, sequence=sequence, offset=offset, batch=number))
            fits = sum(map(len, taken), len(body)) <= grant.bytes_max and offset + len(batch) <= end
            if fits and len(taken) < grant.records_max:
                taken.append(body)
                self.writing = Write(grant, body, batch)
                return self.writing
        return None

    def finish(self, write: Write | None) -> None:
        """Write and sync a record, unless that has been done."""
        if write is None or write is not self.writing:
            return
        self.writing, tail = None, self._tail
        try:
            self._file.write_at(tail.offset, [write.batch])
            self._sync()
        except OSError as error:
            self._errno, self.may_write = error.errno or errno.EIO, False
            return
        self._tail = tail._replace(offset=tail.offset + len(write.batch), batch=tail.batch + 1)
        self._written.append((write.grant.group, write.body))
        write.reply = write.grant.reply

    def _sync(self) -> None:
        try:
            self._file.sync()
        except OSError as error:
            raise OSError(errno.EIO, "the sync failed") from error


class SimLinks:
    """Implements `LinkServer`: every connection is a link."""

    def __init__(self, threads: Any, trace: Any) -> None:
        self.store = MemoryStore()
        self.stored_count = 0
        self._threads, self._trace = threads, trace

    def linked(self, peer: Any) -> str:
        return f"{peer.role}/{peer.name}"

    async def run(self, server: Any, writer: Any) -> None:
        table = server._service.table
        served = table[META_JOURNAL.number]

        def offer(context: Any, record: Any, payload: Any) -> Any:
            write = self.store.begin(self.linked(context.peer), msgspec.msgpack.encode(record))
            if write is None:
                return served.handler(context, record, payload)
            return answer(write, context, record, payload)

        async def answer(write: Write, *call: Any) -> Any:
            await self.write(write)
            if write.reply is None:
                reply = served.handler(*call)
                return await reply if inspect.isawaitable(reply) else reply
            self.stored_count += 1
            self._trace.counts["journal records stored by the engine"] += 1
            return msgspec.Raw(write.reply)

        writer.store = self.store
        table[META_JOURNAL.number] = replace(served, handler=offer)

    async def write(self, write: Write) -> None:
        """Finish a write after the delay of the machine's disk."""
        try:
            await self._threads.run(_nothing)
        except OSError:
            pass  # the machine is off, so the write fails too
        finally:
            self.store.finish(write)
