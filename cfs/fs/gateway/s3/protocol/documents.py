"""The XML that S3 speaks: written from plain values, read into plain trees.

    element("ListBucketResult", [("Name", "photos"), ("Contents", [("Key", "a")])])

A document that is read may have no declarations of its own (`<!DOCTYPE`): what these can do is no
use to anybody here, and some of it is harmful. Namespaces are not resolved: a parser that does so
copies a namespace's name, however long, for every element in it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from xml.etree import ElementTree as ET
from xml.parsers import expat
from xml.sax.saxutils import escape

from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.shapes import SHAPES, ShapeCheck

NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
HEADING = '<?xml version="1.0" encoding="UTF-8"?>\n'
_UNSPEAKABLE = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""What XML 1.0 cannot say, in whatever disguise."""

Content = str | int | bool | Iterable["Element"]
"""Of an element: text, or elements in order."""
Element = tuple[str, Content] | tuple[str, Content, str]
"""Its name, what is in it, and attributes as they are written."""


def document(name: str, content: Content) -> bytes:
    """Give a whole document."""
    text = HEADING + _element(name, content, f' xmlns="{NAMESPACE}"')
    return text.encode("utf-8")


def error_document(elements: Iterable[Element]) -> bytes:
    """Give the document of an error: the only one without a namespace."""
    return (HEADING + _element("Error", elements)).encode("utf-8")


def _element(name: str, content: Content, attributes: str = "") -> str:
    if isinstance(content, bool):
        content = "true" if content else "false"
    if isinstance(content, int):
        content = str(content)
    if isinstance(content, str):
        inside = escape(_UNSPEAKABLE.sub("\ufffd", content), {"\r": "&#13;"})
    else:
        inside = "".join(_element(*inner) for inner in content)
    return f"<{name}{attributes}>{inside}</{name}>"


class Tree:
    """An element that was read; names without their namespace."""

    def __init__(self, element: ET.Element) -> None:
        self._element = element
        self.name = element.tag.rpartition(":")[2]

    @property
    def text(self) -> str:
        """Its text, as it stands."""
        return self._element.text or ""

    def all(self, name: str = "") -> list[Tree]:
        """List the elements in it, or those of a name."""
        found = [Tree(child) for child in self._element]
        return [child for child in found if child.name == name] if name else found

    def get(self, name: str, default: str | None = None) -> str:
        """Give the text of the first element of a name in it. Raises MalformedXML."""
        for child in self.all(name):
            return child.text
        if default is None:
            raise S3Error("MalformedXML", f"<{self.name}> lacks <{name}>")
        return default

    def flag(self, name: str) -> bool:
        """Return a child that is true or false; false if it is absent. Raises MalformedXML."""
        text = self.get(name, "false").strip().lower()
        if text not in {"true", "false"}:
            raise S3Error("MalformedXML", f"<{name}> is true or false, not {text}")
        return text == "true"


def parse(data: bytes, name: str) -> Tree:
    """Read a document whose outermost element has a name. Raises MalformedXML, NotImplemented."""
    builder, parser = ET.TreeBuilder(), expat.ParserCreate()
    check = ShapeCheck(name) if name in SHAPES else None

    def start(tag: str, attributes: dict[str, str]) -> None:
        if check is not None:
            check.enter(tag.rpartition(":")[2])
        builder.start(tag, attributes)

    def end(tag: str) -> None:
        if check is not None:
            check.leave()
        builder.end(tag)

    parser.buffer_text = True
    parser.StartDoctypeDeclHandler = _refuse_declarations
    parser.StartElementHandler = start
    parser.EndElementHandler = end
    parser.CharacterDataHandler = builder.data
    try:
        parser.Parse(data, True)
    except (expat.ExpatError, ValueError, LookupError) as error:
        raise S3Error("MalformedXML", f"the document cannot be read: {error}") from None
    tree = Tree(builder.close())
    if tree.name != name:
        raise S3Error("MalformedXML", f"<{name}> is wanted, not <{tree.name}>")
    return tree


def _refuse_declarations(*_said: object) -> None:
    raise S3Error("MalformedXML", "the document has declarations, which are not taken")
