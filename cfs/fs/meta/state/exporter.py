"""Streams a point-in-time copy of a Raft group's state to a backup, one piece per request.

A stream starts on a leader that has applied all committed entries. It reads an LMDB view, so it
does not see later changes. An open view prevents page reuse, and is invalidated if the database
must grow as a result. So any data not fetched within `HELD_S` is compressed into an unnamed spool
file and served from there, however long that takes.

A stream holds a view at first, later at most a compressed copy of the group on disk, and one piece
in memory. It is closed, and its file freed, after `IDLE_S` without a request or keepalive, or when
the process exits.
"""

from __future__ import annotations

import shutil
import tempfile
import threading
from collections import deque
from collections.abc import Mapping
from typing import Any

import trio
import zstandard

from cfs.core.api.insight import KEEP_OPEN, ExportState, ExportStateReply
from cfs.core.api.methods import META_EXPORT, SITE_EXPORT
from cfs.core.errors import CfsError, NoSpace, NotFound, NotLeader, Refused, Unavailable
from cfs.fs.meta.replicas.host import Group, Host
from cfs.fs.meta.state import recovery_point
from cfs.fs.meta.state.snapshot import Outgoing
from cfs.net.handlers import Context, Handler, handles
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically

STREAMS_MAX = 256
IDLE_S = 120.0
HELD_S = 30.0
POLL_S = 10.0
FREE_BYTES_MIN = 1 << 30
"""The disk space to leave free for the write-ahead log when spooling a metadata export.

The log needs it more than a backup.
"""


class Exporter:
    """Serves the RPC that streams a Raft group's state to a backup or peer site (`meta.export`)."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._streams: dict[int, _Stream] = {}
        self._token = 0
        self.handlers: Mapping[str, Handler] = {
            **handles(META_EXPORT, self._export),
            **handles(SITE_EXPORT, self._export_to_site),
        }

    async def run(self) -> None:
        """Spool long-running metadata exports to disk and close idle ones, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._copy_held)
                while True:
                    await trio.sleep(POLL_S)
                    self._close_idle()
        finally:
            for token in list(self._streams):
                self._close(token)

    def _close_idle(self) -> None:
        now = trio.current_time()
        for token, stream in list(self._streams.items()):
            if stream.used_at < now - IDLE_S and not stream.turn.locked():
                self._close(token)
            elif stream.used_at < now - HELD_S:
                stream.last = b""  # not requested again by now, so it has arrived

    async def _copy_held(self) -> None:
        async def step() -> None:
            for token, stream in list(self._streams.items()):
                if stream.began_at > trio.current_time() - HELD_S:
                    continue
                try:
                    await self._copy(stream)
                except (CfsError, OSError) as error:
                    LOG.warning("export_ended", group=stream.group, error=str(error))
                    if token in self._streams:
                        self._close(token)

        await run_periodically(step, POLL_S, wait_first=True)

    async def _copy(self, stream: _Stream) -> None:
        """Spool the rest of an export to disk, so that its LMDB read transaction can end.

        The duty cycle is at most half.
        """
        while stream.has_read_transaction:
            began = trio.current_time()
            async with stream.turn:
                await self._host.threads.run(stream.copy_piece)
            await trio.sleep(trio.current_time() - began)

    async def _export(
        self, _context: Context, request: ExportState, _payload: Any
    ) -> tuple[ExportStateReply, bytes]:
        if not request.token:
            return await self._begin(request), b""
        stream = self._streams.get(request.token)
        if stream is None:
            raise NotFound("this export stream is not open: start the backup again")
        stream.used_at = trio.current_time()
        if request.sequence == KEEP_OPEN:
            return ExportStateReply(token=request.token), b""
        async with stream.turn:
            if request.sequence == stream.sequence:
                with trio.CancelScope(shield=True):  # a piece that was read must not be lost
                    await self._next(request.token, stream)
            elif request.sequence != stream.sequence - 1 or not (stream.last or stream.ended):
                raise NotFound("this piece of the export was already sent: start the backup again")
        return ExportStateReply(token=request.token, end=not stream.last), stream.last

    async def _next(self, token: int, stream: _Stream) -> None:
        try:
            stream.last = await self._host.threads.run(stream.next_piece)
        except BaseException:
            self._close(token)
            raise
        stream.sequence += 1
        stream.used_at = trio.current_time()

    async def _export_to_site(
        self, context: Context, request: ExportState, payload: Any
    ) -> tuple[ExportStateReply, bytes]:
        """Serve the peer site's request for a shard's metadata as of a recovery point.

        Only the replicated records of a marked recovery point are exported.
        """
        stream = self._streams.get(request.token)
        if not (request.mark and request.group) or (stream is not None and not stream.shared):
            raise Refused("another site may read only recovery points that were marked for it")
        return await self._export(context, request, payload)

    async def _begin(self, request: ExportState) -> ExportStateReply:
        host, number = self._host, request.group
        group = host.groups.get(number)
        if group is None:
            raise NotLeader(f"group {number} has no replica on node {host.node}", leader=None)
        if sum(not stream.ended for stream in self._streams.values()) >= STREAMS_MAX:
            raise Unavailable("too many export streams are open: stop other backups first")
        await group.read_barrier()
        if request.mark:
            changes, whole = await self._open_recovery_point(group, request)
            return ExportStateReply(token=self._opened(_Stream(number, changes)), whole=whole)
        async with group.replayed():
            await host.flush()
        out = await host.threads.run(Outgoing, host.state.store, number)
        return ExportStateReply(token=self._opened(_Stream(number, out)), header=out.header)

    def _opened(self, stream: _Stream) -> int:
        self._token += 1
        self._streams[self._token] = stream
        return self._token

    async def _open_recovery_point(
        self, group: Group, request: ExportState
    ) -> tuple[recovery_point.Outgoing, bool]:
        """Start exporting a shard's metadata as of a site replication recovery point.

        Returns the stream and whether it is a full copy.
        """
        tracker = group.state.tracker
        before = None if tracker is None or tracker.latest != request.mark else tracker.before
        if tracker is None or before is None:
            raise NotFound("this recovery point is no longer tracked: mark another")
        await self._host.flush()
        changed = tracker.between(request.since, request.mark)
        store = self._host.state.store
        out = await self._host.threads.run(
            recovery_point.Outgoing, store, group.group, before, changed, request.after
        )
        if tracker.before is before:
            tracker.before = None  # the view hides later changes
        return out, changed is None

    def _close(self, token: int) -> None:
        stream = self._streams.pop(token, None)
        if stream is not None:
            stream.close()


class _Stream:
    """One stream of exported metadata.

    `next_piece` and `copy_piece` block; hold `turn` to call them.
    """

    def __init__(self, group: int, out: Outgoing | recovery_point.Outgoing) -> None:
        self.group = group
        self.shared = isinstance(out, recovery_point.Outgoing)
        self.began_at = self.used_at = trio.current_time()
        self.sequence = 0
        """The sequence number of the next piece of the metadata export stream."""
        self.last = b""
        """The last piece of exported metadata that was sent, kept in case the caller retries."""
        self.turn = trio.Lock()
        self.ended = False
        self._out: Outgoing | recovery_point.Outgoing | None = out
        self._copy: _Spool | None = None

    @property
    def has_read_transaction(self) -> bool:
        """Whether the metadata export still holds an LMDB read transaction open."""
        return self._out is not None

    def next_piece(self) -> bytes:
        """Return the next piece of the metadata export stream; empty at the end."""
        piece = self._copy.take() if self._copy is not None else b""
        if not piece and self._out is not None:
            piece = self._out.next_piece()
        if not piece:
            self.close()
        return piece

    def copy_piece(self) -> None:
        """Copy the next piece of a metadata export from LMDB to a temporary file.

        The LMDB view is released at the end. Raises NoSpace, OSError.
        """
        if self._out is None:
            return
        self._copy = self._copy or _Spool()
        piece = self._out.next_piece()
        if piece:
            self._copy.add(piece)
        else:
            self._out.close()
            self._out = None

    def close(self) -> None:
        """Release the metadata export's LMDB read transaction and temporary file."""
        self.ended = True
        out, self._out = self._out, None
        copy, self._copy = self._copy, None
        if out is not None:
            out.close()
        if copy is not None:
            copy.close()


class _Spool:
    """A FIFO queue of compressed pieces of a metadata export, in an unnamed temporary file."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - closed by `close`
        self._sizes: deque[int] = deque()
        self._read = self._written = 0

    def add(self, piece: bytes) -> None:
        """Append a piece of an export to the spool file.

        Raises NoSpace if the disk is low on space.
        """
        if shutil.disk_usage(self._file.fileno()).free < FREE_BYTES_MIN:
            raise NoSpace("no free space on the node's disk to spool the state for a slow backup")
        packed = zstandard.ZstdCompressor(level=1).compress(piece)
        self._file.seek(self._written)
        if self._file.write(packed) != len(packed):
            raise NoSpace("the node's disk filled up while spooling the state for a slow backup")
        self._sizes.append(len(packed))
        self._written += len(packed)

    def take(self) -> bytes:
        """Dequeue the oldest piece of exported metadata from the spool file; empty if none."""
        if not self._sizes:
            return b""
        size = self._sizes.popleft()
        self._file.seek(self._read)
        self._read += size
        return zstandard.ZstdDecompressor().decompress(self._file.read(size))

    def close(self) -> None:
        """Close and delete the temporary file that buffers a metadata export."""
        # Freeing gigabytes takes the disk a while, and the event loop may be the caller.
        threading.Thread(target=self._file.close, name="spool", daemon=True).start()
