"""Writes S3 XML from plain values, and parses it into simple trees.

    document("ListBucketResult", [("Name", "photos"), ("Contents", [("Key", "a")])])

The parser refuses `<!DOCTYPE` declarations, which S3 does not need and which can be harmful. It
does not resolve namespaces, because that would copy an arbitrarily long namespace name for every
element.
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
_INVALID_CHARACTERS = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""Matches characters that XML 1.0 cannot represent, even escaped."""
_SPECIAL = re.compile("[^ -%'-;=?-~]")
"""Matches all but the printable ASCII characters that need no escaping."""


class Markup(str):
    """Content that is serialised already, which saves a listing most of its calls."""

    __slots__ = ()


Content = str | int | bool | Iterable["Element"]
"""The content of an XML element: a scalar or a sequence of child elements."""
Element = tuple[str, Content] | tuple[str, Content, str]
"""An XML element: its name, its content and, optionally, preformatted attributes."""


def document(name: str, content: Content, namespace: str = NAMESPACE) -> bytes:
    """Serialise a complete XML document."""
    text = HEADING + _element(name, content, f' xmlns="{namespace}"')
    return text.encode("utf-8")


def error_document(elements: Iterable[Element]) -> bytes:
    """Serialise an S3 error document, the only kind without a namespace."""
    return (HEADING + _element("Error", elements)).encode("utf-8")


def escaped(text: str) -> str:
    """Return text as it is written between XML tags."""
    if not _SPECIAL.search(text):
        return text
    return escape(_INVALID_CHARACTERS.sub("\ufffd", text), {"\r": "&#13;"})


def serialised(elements: Iterable[Element]) -> str:
    """Serialise a sequence of XML elements."""
    return "".join([_element(*element) for element in elements])


def _element(name: str, content: Content, attributes: str = "") -> str:
    if isinstance(content, str):
        inside = content if isinstance(content, Markup) else escaped(content)
    elif isinstance(content, bool):
        inside = "true" if content else "false"
    elif isinstance(content, int):
        inside = str(content)
    else:
        inside = serialised(content)
    return f"<{name}{attributes}>{inside}</{name}>"


class Tree:
    """A parsed XML element. Names have no namespace prefix."""

    def __init__(self, element: ET.Element) -> None:
        self._element = element
        self.name = element.tag.rpartition(":")[2]

    @property
    def text(self) -> str:
        """The XML element's text, with whitespace preserved."""
        return self._element.text or ""

    def all(self, name: str = "") -> list[Tree]:
        """List the child elements, optionally only those with a given name."""
        children = [Tree(child) for child in self._element]
        return [child for child in children if child.name == name] if name else children

    def get(self, name: str, default: str | None = None) -> str:
        """Return the text of the first child element with this name. Raises MalformedXML."""
        for child in self.all(name):
            return child.text
        if default is None:
            raise S3Error("MalformedXML", f"<{self.name}> lacks <{name}>")
        return default

    def flag(self, name: str) -> bool:
        """Return the boolean value of a child XML element; false if it is absent.

        Raises MalformedXML.
        """
        text = self.get(name, "false").strip().lower()
        if text not in {"true", "false"}:
            raise S3Error("MalformedXML", f"<{name}> must be true or false, not {text}")
        return text == "true"


def parse(data: bytes, name: str, *, strict: bool = True) -> Tree:
    """Parse an XML document with root element `name`. Raises MalformedXML, NotImplemented.

    Unless `strict`, it may have elements that no request may have.
    """
    builder, parser = ET.TreeBuilder(), expat.ParserCreate()
    check = ShapeCheck(name) if strict and name in SHAPES else None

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
        raise S3Error("MalformedXML", f"expected <{name}>, not <{tree.name}>")
    return tree


def _refuse_declarations(*_arguments: object) -> None:
    raise S3Error("MalformedXML", "DOCTYPE declarations are not allowed")
