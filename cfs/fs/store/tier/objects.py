"""The layout of the tier's prefix, and verified access to its objects.

    tier-owner             "CFSt", version 1 (1), cluster id (16), tier id (8), crc32c (4)
    segments/TIER/SEGMENT  a segment, byte for byte (`cfs.core.segment.container`); ids in hex
    segments/TIER/test     exists briefly while access is tested

A tier that is added again after its removal has a new id, so a delayed deletion cannot hit it.
Objects with other names are never read or deleted.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from cfs.core import levels
from cfs.core.api.tier import Claim, ObjectSizes, TierConfig, TierState
from cfs.core.errors import BucketUnavailable, Corrupt, NotFound, Refused, Unavailable
from cfs.core.formats import Format, has_check, with_check
from cfs.core.segment.stub import Stub
from cfs.fs.bucket.port import PAGE_MAX, Bucket
from cfs.fs.store.tier.downloads import Downloads
from cfs.fs.store.tier.link import Link
from cfs.net.tasks import run_all

_FORMAT = Format("the owner of a tier", "what needs it is refused", levels=(levels.TIERING,))
OWNER = "tier-owner"
DELETES_AT_ONCE = 8

_MAGIC = b"CFSt"
_owner = struct.Struct(">4sB16s8s")
_SEGMENT_NAME = re.compile(r"segments/[0-9a-f]{16}/([0-9a-f]{32})")


class Objects:
    """The segments in the bucket. Every method may raise BucketUnavailable."""

    def __init__(self, link: Link, cluster_id: bytes) -> None:
        self.uploaded_bytes = 0
        self.downloaded_bytes = 0
        self._link = link
        self._downloads = Downloads()
        self._cluster_id = cluster_id

    async def read(
        self, segment: bytes, stub: Stub, at: int, length: int, *, resume: bool = False
    ) -> bytes:
        """Download and verify a range of a segment. Raises NotFound, Corrupt.

        With `resume`, it continues a download of the same range whose reader has timed out.
        """
        if await self._link.state_of(stub.tier_id) == TierState.NONE:
            raise BucketUnavailable(
                f"segment {segment.hex()} is in a tier that is not configured: see cfs status"
            )
        name = _name(stub.tier_id, segment)
        start, size = stub.covering(at, length)
        key = name, start, size

        def download(bucket: Bucket) -> bytes:
            get = partial(bucket.get_range, name, start, size, partial(stub.matches, start))
            return self._downloads.get(key, get) if resume else get()

        data = await self._link.run("download", self._link.config.target, download)
        self._downloads.claim(key)
        self.downloaded_bytes += size
        return data[at - start : at - start + length]

    async def read_whole(self, segment: bytes, stub: Stub) -> bytes:
        """Download and verify a segment. Raises NotFound or Corrupt if only this object is bad."""
        try:
            return await self.read(segment, stub, 0, stub.segment_length)
        except (NotFound, Corrupt):
            await self.check_owner(self._link.config)
            raise

    async def store(self, config: TierConfig, segment: bytes, data: bytes) -> bool:
        """Make sure that a segment's object reads back as `data`; return whether it was uploaded.

        An intact object is never overwritten, because stubs may already depend on it.
        """
        name = _name(config.tier_id, segment)

        def upload(bucket: Bucket) -> bool:
            self._require_owner(bucket, config)
            with suppress(NotFound, Corrupt):
                bucket.get(name, data.__eq__)
                return False
            _put_verified(bucket, name, data)
            return True

        created = await self._link.run("write", config.target, upload)
        self.uploaded_bytes += len(data) * created
        self.downloaded_bytes += len(data)
        return created

    async def page(self, config: TierConfig, cursor: str) -> ObjectSizes:
        """List the next page of segments in the bucket."""
        folder = _folder(config.tier_id)
        rows = await self._link.run("listing", config.target, lambda b: b.page(folder, cursor))
        sizes = {
            bytes.fromhex(match[1]): row.size
            for row in rows
            if (match := _SEGMENT_NAME.fullmatch(row.name))
        }
        return ObjectSizes(sizes=sizes, cursor=rows[-1].name if len(rows) >= PAGE_MAX else "")

    async def delete(self, config: TierConfig, segments: Sequence[bytes]) -> ObjectSizes:
        """Delete the objects of segments; return the sizes of those that existed."""
        sizes: dict[bytes, int] = {}

        def delete(segment: bytes, bucket: Bucket) -> None:
            name = _name(config.tier_id, segment)
            if (size := bucket.size(name)) is not None:
                bucket.delete([name])
                sizes[segment] = size

        await self.check_owner(config)
        await run_all(
            lambda segment: self._link.run("deletion", config.target, partial(delete, segment)),
            segments,
            at_once=DELETES_AT_ONCE,
        )
        return ObjectSizes(sizes=sizes)

    async def claim(self, request: Claim) -> bytes:
        """Claim a prefix if asked to, test every permission, and return the prefix's tier id."""

        def claim(bucket: Bucket) -> bytes:
            tier_id = self._tier_in(bucket, request.tier_id)
            if bucket.is_virtual_hosted:  # after a rollback, no node could read the tier
                feature = "a tier in a service that requires virtual-hosted addresses"
                levels.require(levels.VIRTUAL_HOSTED_TIER, self._link.level(), feature)
            name = f"{_folder(tier_id)}/test"
            _put_verified(bucket, name, tier_id)
            bucket.page(_folder(tier_id), limit=1)
            bucket.delete([name])
            return tier_id

        return await self._link.attempt(request.target, claim)

    async def check_owner(self, config: TierConfig) -> None:
        """Raise BucketUnavailable unless the bucket responds and the prefix is this tier's."""
        await self._link.run("request", config.target, lambda b: self._require_owner(b, config))

    async def disown(self, config: TierConfig) -> None:
        """Release the prefix, so that another cluster can use it."""
        await self.check_owner(config)
        await self._link.run("deletion", config.target, lambda bucket: bucket.delete([OWNER]))

    def _require_owner(self, bucket: Bucket, config: TierConfig) -> None:
        """Raise unless the prefix is this tier's. An active tier rewrites a lost owner object."""
        claim = config.tier_id if config.state == TierState.ACTIVE else b""
        with suppress(NotFound):
            if self._tier_in(bucket, claim) != config.tier_id:
                raise Refused(
                    f"{bucket.location} holds another tier of this cluster: run cfs tier remove "
                    "--keep-objects, then add it again"
                )

    def _tier_in(self, bucket: Bucket, claim: bytes) -> bytes:
        try:
            owner = bucket.get(OWNER, _is_intact)
        except Corrupt:
            owner = b""
        except NotFound:
            if not claim:
                raise
            ours = _owner.pack(_MAGIC, _FORMAT.version, self._cluster_id, claim)
            owner = bucket.create(OWNER, with_check(ours))
        cluster_id, tier_id = decode_owner(owner, bucket.location)
        if cluster_id != self._cluster_id:
            raise Refused(
                f"{bucket.location} is the tier of another cluster ({cluster_id.hex()}): use "
                "another prefix"
            )
        return tier_id


def decode_owner(owner: bytes, location: str) -> tuple[bytes, bytes]:
    """Return the cluster id and tier id in an owner object. Raises Unavailable, Newer."""
    if not _is_intact(owner):
        raise Unavailable(f"{location} returns short or wrong bytes for {OWNER}")
    _, version, cluster_id, tier_id = _owner.unpack_from(owner)
    if version != _FORMAT.version:
        raise _FORMAT.later(version)
    return cluster_id, tier_id


def _put_verified(bucket: Bucket, name: str, data: bytes) -> None:
    try:
        bucket.put(name, data)
        bucket.get(name, data.__eq__)
    except (NotFound, Corrupt) as error:
        raise Unavailable(f"an upload cannot be read back: {error}") from error


def _is_intact(owner: bytes) -> bool:
    return len(owner) > _owner.size and owner.startswith(_MAGIC) and has_check(owner)


def _folder(tier_id: bytes) -> str:
    return f"segments/{tier_id.hex()}"


def _name(tier_id: bytes, segment: bytes) -> str:
    return f"{_folder(tier_id)}/{segment.hex()}"
