"""Confines the callers of a storage node to their volumes, and tenants to well-formed fragments.

A segment id names its volume, and a chunk reference names it in its key version too, so no check
needs a lookup. To a caller outside its scope, a fragment or a dedupe entry is missing.

Repair, compaction and the packer write into every volume, under ids that a tenant can predict. So a
tenant may only use the ids of its own sessions, which the metadata nodes can recognise.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable

from cfs.core.api.cluster import ClusterMap, Profile
from cfs.core.api.store import ChunkRef, PutFragment, Writer
from cfs.core.api.volumes import WHOLE_CLUSTER, Scope
from cfs.core.code import erasure
from cfs.core.errors import Malformed, Refused, StaleEpoch
from cfs.core.ids import (
    CHUNK_ID_BYTES,
    FRAME_INDEX_BYTES_MAX,
    SEGMENT_ID_BYTES,
    SegmentId,
    session_of_segment,
    volume_of_key,
    volume_of_segment,
)
from cfs.core.place import classes
from cfs.core.segment import container
from cfs.net.handlers import Context

WRITERS_MAX = 16_384
"""The sessions whose owners a node remembers, in 4 MiB."""
PROOF_BYTES_MAX = 16


def scope_of(context: Context | None) -> Scope:
    """Return the scope of a request; the node's own have no context."""
    return WHOLE_CLUSTER if context is None else context.peer.scope


def reaches(context: Context | None, segment: bytes) -> bool:
    """Return whether a request may read or write a segment."""
    return scope_of(context).covers(volume_of_segment(segment))


def may_publish(context: Context | None, ref: ChunkRef) -> bool:
    """Return whether a dedupe entry lies within one volume of the caller. Raises Malformed."""
    numbers = ref.data, ref.parity, ref.segment_length, ref.at, ref.stored, ref.raw, ref.key_version
    if (
        len(ref.chunk_id) != CHUNK_ID_BYTES
        or len(ref.segment) != SEGMENT_ID_BYTES
        or len(ref.proof) > PROOF_BYTES_MAX
        or len(ref.frames) > FRAME_INDEX_BYTES_MAX
        or min(numbers) < 0
        or max(numbers) >= 1 << 32
    ):
        raise Malformed("the dedupe entry has invalid ids or numbers")
    is_within = volume_of_key(ref.key_version) == volume_of_segment(ref.segment)
    return is_within and reaches(context, ref.segment)


def check_tenant_put(cluster_map: ClusterMap, request: PutFragment, length: int) -> None:
    """Refuse a fragment that no correct client sends, and that repair might not handle.

    Raises Refused, Malformed, or StaleEpoch if the profile may have changed.
    """
    if request.repair or not request.epoch:
        raise Refused("a tenant may not write to the space that is reserved for repair")
    profile = Profile(request.data, request.parity)
    wanted = classes.of_segment(cluster_map, request.segment).profile
    if profile not in (wanted, Profile(1, wanted.parity)):
        text = f"the fragment's storage class has the profile {wanted.data}+{wanted.parity}"
        if request.epoch == cluster_map.epoch:
            raise Malformed(text)
        raise StaleEpoch(text, epoch=cluster_map.epoch)
    if (
        not container.built_length(1, 0) < request.segment_length <= container.SEGMENT_BYTES_MAX
        or length != erasure.fragment_length(request.segment_length, profile)
        or request.sealed_bytes > request.segment_length
    ):
        raise Malformed("the fragment's length does not fit its segment")


class Writers:
    """Verifies that a segment id belongs to a session of the tenant that uses it."""

    def __init__(self, is_owner: Callable[[Writer], Awaitable[bool]]) -> None:
        self._is_owner = is_owner
        self._known: OrderedDict[Writer, None] = OrderedDict()

    async def check(self, context: Context, segment: bytes) -> None:
        """Raise Refused unless the id is the caller's, or Unavailable if that is unknown."""
        session, peer = session_of_segment(SegmentId(segment)), context.peer
        writer = Writer(session=session, role=peer.role, name=peer.name)
        if writer in self._known:
            self._known.move_to_end(writer)
            return
        if not await self._is_owner(writer):
            raise Refused(f"segment {segment.hex()} is not of a session of {peer.name}")
        self._known[writer] = None
        if len(self._known) > WRITERS_MAX:
            self._known.popitem(last=False)
