"""Messages that move fragments between storage nodes: list, fetch, fence and drop.

The root leader directs the move (`cfs.fs.root.storage.placement.mover`), and the data goes directly
from node to node. Two fragments are identical if their digests match. A digest is a hash of the
fragment's geometry and of every block checksum.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.cluster import Profile
from cfs.core.ids import class_of_segment


class Held(msgspec.Struct, frozen=True, array_like=True, kw_only=True, gc=False):
    """A fragment that a node holds."""

    segment: bytes
    index: int
    data: int
    parity: int
    segment_length: int
    length: int
    raw_bytes: int
    sealed_bytes: int
    digest: bytes
    sound: bool = True
    """False if the fragment is on a failed disk that no longer accepts writes."""
    written_ms: int = 0
    """The node's wall clock when it stored the fragment, or 0 if not reported."""
    tiered: bool = False
    """Whether the node has only a stub, because the data is in the tier's bucket."""


class Encoding(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The intended encoding of segments: erasure-coded, or replicated if they are small."""

    profile: Profile
    replicated_bytes_max: int
    classes: dict[int, Profile] = {}
    """The profiles of the storage classes other than the default one, by number."""

    def matches(self, segment: bytes, data: int, parity: int, segment_length: int) -> bool:
        """Return whether a segment with these parameters has the intended encoding."""
        profile = self.classes.get(class_of_segment(segment), self.profile)
        intended = 1 if segment_length <= self.replicated_bytes_max else profile.data
        return data == intended and parity == profile.parity


class ListHeld(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List a storage node's fragments in some placement groups, resuming after a cursor.

    The fragments come in order after `(after, after_index)`.

    The number of fragments scanned is limited too, so a page before the last may be empty.
    """

    groups: tuple[int, ...]
    group_count: int
    after: bytes = b""
    after_index: int = 0
    limit: int = 0
    """The approximate number of fragments wanted; 0 for the maximum. Older nodes ignore it."""
    omit: Encoding | None = None
    """Leave out the segments that have this encoding. Older nodes ignore it."""
    classes: tuple[int, ...] = ()
    """The storage classes that share the `group_count` groups; see `placement_group_of`."""


class ListHeldReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One batch of a storage node's fragment listing, with the cursor for the next.

    Unless `end` is set, continue after `(after, after_index)`.
    """

    fragments: tuple[Held, ...]
    end: bool
    after: bytes = b""
    after_index: int = 0


class Fetch(msgspec.Struct, frozen=True, array_like=True, kw_only=True, gc=False):
    """A fragment to fetch, with the known locations of its segment's fragments."""

    segment: bytes
    index: int
    data: int
    parity: int
    segment_length: int
    raw_bytes: int
    sealed_bytes: int
    holders: tuple[tuple[int, int], ...]
    """Where to read the segment's fragments: (node, fragment index) pairs, best first."""
    tiered: bool = False
    """Whether all holders have stubs, so that only a stub needs to be copied."""


class FetchFragments(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a node to copy or rebuild the listed fragments if missing, then read each back.

    May use part of the reserve.
    """

    fragments: tuple[Fetch, ...]


class Fetched(msgspec.Struct, frozen=True, array_like=True, kw_only=True, gc=False):
    """The outcome for one fragment: the digest read back from disk, or an error."""

    digest: bytes = b""
    copied: int = 0
    """The number of bytes copied or rebuilt to bring the fragment to this node."""
    error: str = ""
    lost: bool = False
    """Whether the nodes that responded hold too few intact fragments to rebuild this one.

    If not, a retry may work.
    """


class FetchReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The outcome for each requested fragment, in order."""

    fragments: tuple[Fetched, ...]


class FenceAt(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Fence a storage node against writes under cluster maps older than `epoch`.

    The node durably records a map of at least this epoch and completes the writes admitted under
    older maps. After the reply it accepts no write under an older placement list, even after a
    restart.
    """

    epoch: int


class Proof(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A fragment to delete, with the digest of the copy that another node read back from disk."""

    segment: bytes
    index: int
    digest: bytes


class DropFragments(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Delete individual fragments that have a verified copy on another node.

    Refused for a placement group that this node is a member of.
    """

    proofs: tuple[Proof, ...]


class DropReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to deleting migrated fragments: how many were deleted and how many kept.

    A fragment is kept if its digest differs.
    """

    dropped: int
    kept: int = 0
