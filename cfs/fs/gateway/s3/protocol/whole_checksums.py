"""Verifies the checksums that `CompleteMultipartUpload` names, or refuses them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from cfs.fs.gateway.s3.objects.metadata import ObjectMetadata
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.errors import S3Error


def check_whole(headers: Mapping[str, str], whole: ObjectMetadata) -> None:
    """Compare the checksum headers with the parts' combined checksum. Raises S3Error."""
    for name in digests.named_in(headers):
        digests.make(name)
        if name not in whole.checksum:
            raise S3Error(
                "InvalidRequest",
                f"the {name.upper()} of the object cannot be verified: name that algorithm in "
                "CreateMultipartUpload, and send it with every part",
            )
        if whole.checksum[name].partition("-")[0] != headers[digests.PREFIX + name].split("-")[0]:
            raise S3Error(
                "BadDigest",
                f"the combined {name.upper()} of the parts does not match the expected checksum",
            )
    kind = "COMPOSITE" if whole.composite else "FULL_OBJECT"
    if whole.checksum and (headers.get("x-amz-checksum-type") or kind).upper() != kind:
        raise S3Error("BadDigest", f"the upload was begun with the checksum type {kind}")


def check_parts(named: Iterable[Mapping[str, str]], stored: Iterable[ObjectMetadata]) -> None:
    """Refuse a listed part checksum that the part was not uploaded with. Raises InvalidPart."""
    for checksums, metadata in zip(named, stored, strict=True):
        for name, value in checksums.items():
            if value and name not in metadata.checksum:
                raise S3Error("InvalidPart", f"a part was not uploaded with its {name.upper()}")
