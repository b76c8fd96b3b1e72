"""Tags: names and values that people give objects and buckets."""

from __future__ import annotations

from collections.abc import Mapping

from cfs.fs.gateway.s3.protocol.documents import Content, Tree, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error

TAGS_MAX = 10
"""Of an object."""
BUCKET_TAGS_MAX = 50


def check_tags(tags: Mapping[str, str], most: int = TAGS_MAX) -> None:
    """Refuse tags that S3 does not have. Raises InvalidTag, BadRequest."""
    if len(tags) > most:
        raise S3Error("BadRequest", f"there can be {most} tags at most")
    for name, value in tags.items():
        if not 0 < len(name) <= 128 or len(value) > 256:
            raise S3Error("InvalidTag", "a tag has a name of 128 and a value of 256 characters")


def read_tags(body: bytes, most: int = TAGS_MAX) -> dict[str, str]:
    """Read the document of tags. Raises S3Error."""
    sets = parse(body, "Tagging").all("TagSet")
    if len(sets) != 1:
        raise S3Error("MalformedXML", "<Tagging> has one <TagSet>")
    return tags_in(sets[0], most)


def tags_in(element: Tree, most: int) -> dict[str, str]:
    """Read the `Tag` children of an element. Raises S3Error."""
    said = [(tag.get("Key"), tag.get("Value")) for tag in element.all("Tag")]
    tags = dict(said)
    if len(tags) < len(said):
        raise S3Error("InvalidTag", "two tags have one name")
    check_tags(tags, most)
    return tags


def tag_elements(tags: Mapping[str, str]) -> list[tuple[str, Content]]:
    """Give tags as elements of a document."""
    return [("Tag", [("Key", name), ("Value", value)]) for name, value in tags.items()]
