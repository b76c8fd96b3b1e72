"""Parses, validates and formats the tags of S3 objects and buckets."""

from __future__ import annotations

from collections.abc import Mapping

from cfs.fs.gateway.s3.protocol.documents import Content, Tree, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error

TAGS_MAX = 10
"""Maximum number of tags on an S3 object."""
BUCKET_TAGS_MAX = 50


def check_tags(tags: Mapping[str, str], limit: int = TAGS_MAX) -> None:
    """Enforce S3's limits on tag count and length. Raises InvalidTag, BadRequest."""
    if len(tags) > limit:
        raise S3Error("BadRequest", f"at most {limit} tags are allowed")
    for name, value in tags.items():
        if not 0 < len(name) <= 128 or len(value) > 256:
            raise S3Error(
                "InvalidTag", "a tag's key must have 1 to 128 characters, and its value at most 256"
            )


def read_tags(body: bytes, limit: int = TAGS_MAX) -> dict[str, str]:
    """Parse a `Tagging` XML document. Raises S3Error."""
    sets = parse(body, "Tagging").all("TagSet")
    if len(sets) != 1:
        raise S3Error("MalformedXML", "<Tagging> must contain exactly one <TagSet>")
    return tags_in(sets[0], limit)


def tags_in(element: Tree, limit: int) -> dict[str, str]:
    """Read the `Tag` children of an S3 XML element. Raises S3Error."""
    pairs = [(tag.get("Key"), tag.get("Value")) for tag in element.all("Tag")]
    tags = dict(pairs)
    if len(tags) < len(pairs):
        raise S3Error("InvalidTag", "tag keys must be unique")
    check_tags(tags, limit)
    return tags


def tag_elements(tags: Mapping[str, str]) -> list[tuple[str, Content]]:
    """Return tags as XML elements."""
    return [("Tag", [("Key", name), ("Value", value)]) for name, value in tags.items()]
