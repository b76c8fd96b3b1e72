"""Stores receipts: the ids of applied NFS requests, so that no retry is applied twice.

Session sequence numbers make an operation exactly-once between one gateway and a shard. They do not
help if the gateway dies before it replies, and its client retransmits to another: a repeated mkdir
would fail with EEXIST, and a repeated unlink could remove a new file. A namespace operation can
therefore carry a `request_id` that every gateway derives alike from the client's request. The
receipt is stored atomically with the change, and a second operation with that id raises EALREADY.

Each new receipt removes up to two expired ones, so their number follows the peak request rate.
"""

from __future__ import annotations

import errno
from itertools import islice

from cfs.core.errors import FsError
from cfs.core.kv import Reader
from cfs.core.meta import keys
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import RECEIPT, Receipt

ID_BYTES = 16
KEEP_NS = 300 * 10**9
"""The minimum time for which an applied NFS request's id is kept to detect retries.

It is five times the retransmission timeout of Linux over TCP.
"""


def request_id_of(op: object) -> bytes:
    """Return the request id of a client operation; empty if it has none."""
    return getattr(op, "request_id", b"")


def exists(kv: Reader, request_id: bytes) -> bool:
    """Return whether an operation with this id has taken effect in the shard."""
    return len(request_id) == ID_BYTES and kv.get(keys.receipt(request_id)) is not None


def check_new(kv: Reader, request_id: bytes) -> None:
    """Raise EALREADY if the request has taken effect before, or EINVAL for an invalid id.

    EALREADY has the created inode in `detail["created"]`, if the receipt names it.
    """
    if len(request_id) != ID_BYTES:
        raise FsError(errno.EINVAL, f"a request id has {ID_BYTES} bytes")
    if (value := kv.get(keys.receipt(request_id))) is not None:
        # The error is stored as an answer, so at earlier levels it must have no further detail.
        detail = {"created": ino} if (ino := RECEIPT.decode(value).ino) else {}
        raise FsError(errno.EALREADY, "the request has already taken effect", **detail)


def store(draft: Draft, request_id: bytes) -> None:
    """Record an NFS request's id as applied, atomically with its metadata changes."""
    horizon = keys.receipt_by_age(max(0, draft.now - KEEP_NS), b"")
    for key, _ in list(islice(draft.scan(keys.receipt_by_age(0, b""), horizon), 2)):
        draft.delete(key)
        draft.delete(keys.receipt(key[-ID_BYTES:]))
    value = RECEIPT.encode(Receipt(draft.now), draft.state.epoch)
    draft.put(keys.receipt(request_id), value)
    draft.put(keys.receipt_by_age(draft.now, request_id), value)


def name_inode(draft: Draft, request_id: bytes, ino: int) -> None:
    """Add the created inode to the receipt that has just been stored."""
    draft.put(keys.receipt(request_id), RECEIPT.encode(Receipt(draft.now, ino), draft.state.epoch))
