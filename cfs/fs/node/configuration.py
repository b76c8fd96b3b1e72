"""The configuration file of a node or client: TOML in, one frozen value out.

A node's file is `cfs.toml` in its directory, written by `cfs cluster init` or `cfs node join` and
edited by operators, in any editor: sizes, rates and times may be texts as options take them
(`cache_bytes = "256M"`). Unknown sections, unknown keys and values that cannot be are refused, with
file, line and the nearest known name. Nothing else reads configuration, and only `cfs.cli` reads
the environment.
"""

from __future__ import annotations

import dataclasses
import difflib
import json
import math
import re
import tomllib
import types
import typing
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cfs.core.api.cluster import Role
from cfs.fs.disk.whole import write_whole
from cfs.fs.node import quantity
from cfs.fs.node.quantity import (
    PORT_MAX,
    address_of,
    bytes_of,
    count_of,
    parse_rate,
    seconds_of,
)
from cfs.fs.node.saved_text import encoding_of

FILE_NAME = "cfs.toml"
ConfigurationError = quantity.ConfigurationError


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSection:
    """`[node]`: who this process is and where it listens."""

    name: str = ""
    """Unique among those of its role; its certificate bears it."""
    role: str = ""
    """`meta`, `storage`, `client`, ...: as its token said."""
    host: str = "127.0.0.1"
    """Name or address at which others reach this node."""
    port: int = 0
    domain: str = ""
    """What it fails with, the largest unit first: `zone1/rack2/host3`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageSection:
    """`[storage]`: the disks of a storage node."""

    disks: tuple[str, ...] = ()
    """Directories, each on a device of its own; relative ones are inside the node directory."""
    reserve_bytes: int = 0
    """Kept free for deletes and repair; 0: the larger of 64 MiB and 1 % of the disk."""
    scrub_days: float = 14.0
    """Everything stored is read and verified at least once in so many days."""
    scrub_bytes_per_s: int = 0
    """What that may take of the disks at most; 0: what is needed to be in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MetaSection:
    """`[meta]`: a metadata node."""

    pack_after_s: float = 20.0
    """Age at which small files move from the metadata store into segments."""
    scrub_days: float = 14.0
    """All that metadata nodes keep is read and compared among them once in so many days."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSection:
    """`[client]`: a mount."""

    dirty_bytes: int = 64 << 20
    """Written but not yet stored data a mount may hold."""
    cache_bytes: int = 64 << 20
    """Plain chunks kept for reading."""
    flush_s: float = 1.0
    """Dirty data is stored after this time at the latest."""
    binding: str = "kernel"
    """How to speak with the kernel: `kernel` (its own protocol) or `pyfuse3`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Section:
    """`[s3]`: the service that `cfs admin backup s3://...` speaks to."""

    endpoint: str = ""
    """Empty: that of AWS in the region."""
    region: str = "us-east-1"
    credentials: str = ""
    """A file like ~/.aws/credentials, which is taken when this is empty."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogSection:
    """`[log]`: where the process writes what happened."""

    level: str = "info"
    """`debug`, `info`, `warning`, `error` or `critical`."""
    file: str = ""
    """Empty: standard error, as systemd wants it. Otherwise rotated by size."""
    rotate_bytes: int = 16 << 20
    """A file is begun anew beyond this."""
    keep: int = 5
    """Files kept beside the newest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricsSection:
    """`[metrics]`: what the process answers to monitoring, see [metrics.md](metrics.md)."""

    listen: str = ""
    """`HOST:PORT` for `/metrics` and `/health`; whoever reaches it may read them. Empty: none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """Everything a process is told."""

    node: NodeSection = field(default_factory=NodeSection)
    storage: StorageSection = field(default_factory=StorageSection)
    meta: MetaSection = field(default_factory=MetaSection)
    client: ClientSection = field(default_factory=ClientSection)
    s3: S3Section = field(default_factory=S3Section)
    log: LogSection = field(default_factory=LogSection)
    metrics: MetricsSection = field(default_factory=MetricsSection)


def load(path: Path) -> Configuration:
    """Read a configuration file, in whatever encoding it was saved. Raises ConfigurationError."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        message = f"{path} is not there; run 'cfs cluster init' or 'cfs node join' first"
        raise ConfigurationError(message) from None
    source = _Source(path, _decoded(path, data))
    sections = {f.name: f for f in dataclasses.fields(Configuration)}
    values: dict[str, Any] = {}
    for name, content in source.tree().items():
        if name not in sections:
            near = nearest(name, sections)
            raise ConfigurationError(f"{source.at(name)}: unknown section [{name}]{near}")
        if not isinstance(content, dict):
            raise ConfigurationError(f"{source.at('', name)}: '{name}' must be a section: [{name}]")
        section = sections[name].default_factory
        assert isinstance(section, type)
        values[name] = _section(source, name, section, content)
    return Configuration(**values)


def dump(configuration: Configuration) -> str:
    """Give the TOML text of a configuration; only what differs from the defaults, and `[node]`."""
    lines: list[str] = []
    for section in dataclasses.fields(configuration):
        value = getattr(configuration, section.name)
        pairs = [
            f"{f.name} = {_toml(getattr(value, f.name))}"
            for f in dataclasses.fields(value)
            if getattr(value, f.name) != f.default
        ]
        if pairs:
            lines += [f"[{section.name}]", *pairs, ""]
    return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class _Source:
    """A file's text, for messages that name the line."""

    path: Path
    text: str

    def tree(self) -> dict[str, Any]:
        """Parse it. Raises ConfigurationError."""
        try:
            return tomllib.loads(self.text)
        except tomllib.TOMLDecodeError as error:
            found = re.search(r"at line (\d+)", str(error))
            lines = self.text.splitlines()
            number = int(found[1]) if found else len(lines)
            line = lines[number - 1].strip() if 0 < number <= len(lines) else ""
            line = line.replace("\u00a0", "\\u00a0")  # a blank to the eye only
            raise ConfigurationError(
                f"{self.path}, line {number}, is not TOML: {line}: {error}; "
                'write KEY = VALUE, text in quotes: host = "a.example"'
            ) from None

    def at(self, section: str, key: str = "") -> str:
        """Name the file and the line where a key of a section stands, as well as it is found."""
        inside = ""
        for number, line in enumerate(self.text.splitlines(), 1):
            header = re.match(r"\s*\[\s*[\"']?([^\]\"']*?)[\"']?\s*\]", line)
            inside = header[1] if header else inside
            word = re.match(r"\s*[\"']?([^=\"']*?)[\"']?\s*=", line)
            if inside == section and (word[1] == key if key and word else header and not key):
                return f"{self.path}, line {number}"
        return str(self.path)


def _decoded(path: Path, data: bytes) -> str:
    """Read text as editors save it: UTF-8 or UTF-16, marked or not, else an old code page.

    Of the latter only ASCII is sure, so other letters may stand in comments only. Raises
    ConfigurationError.
    """
    encoding = encoding_of(data)
    try:
        return _lines(data.decode(encoding))
    except UnicodeDecodeError as error:
        if encoding != "utf-8-sig":
            raise ConfigurationError(f"{path} is cut or damaged: {error}; write it anew") from None
    text = _lines(data.decode("latin-1"))
    for number, line in enumerate(text.split("\n"), 1):
        before = re.match(r"(?:[^#\"']|\"(?:[^\"\\]|\\.)*\"|'[^']*')*", line)
        if before and not before[0].isascii():
            raise ConfigurationError(
                f"{path}, line {number}: {line.strip()!a} has letters in an old code page; "
                "save the file as UTF-8"
            )
    return text


def _lines(text: str) -> str:
    """End lines as TOML has them."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _section(source: _Source, name: str, section: type, content: dict[str, Any]) -> Any:
    hints = typing.get_type_hints(section)
    known = {f.name for f in dataclasses.fields(section)}
    values: dict[str, Any] = {}
    for key, value in content.items():
        if key not in known:
            raise ConfigurationError(
                f"{source.at(name, key)}: unknown key '{key}' in [{name}]{nearest(key, known)}"
            )
        try:
            values[key] = _checked(f"{name}.{key}", _typed(f"{name}.{key}", hints[key], value))
        except ConfigurationError as error:
            raise ConfigurationError(f"{source.at(name, key)}: {error}") from None
    return section(**values)


def _typed(key: str, hint: Any, value: Any) -> Any:
    """Give a value of the key's type; numbers may be texts with a unit, as options have them."""
    if isinstance(hint, types.GenericAlias):
        if isinstance(value, list) and all(isinstance(v, str) for v in value):
            return tuple(value)
        raise ConfigurationError(f'{key} must be a list of strings; write ["/srv/1"]')
    if isinstance(value, str) and hint in (int, float):
        for ending, read in _READ.items():
            if key.endswith(ending):
                try:
                    value = hint(read(value))
                except ConfigurationError as error:
                    message = f"{key} must be {_WRITTEN[hint]}: {error}"
                    raise ConfigurationError(message) from None
                break
    if hint is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if type(value) is not hint:
        raise ConfigurationError(f"{key} must be {_WRITTEN[hint]}, not {value!r}")
    return value


_WRITTEN = {
    str: "a text in quotes", int: "a whole number", float: "a number", bool: "true or false",
}  # fmt: skip
_READ: dict[str, Callable[[str], float]] = {
    "_bytes_per_s": parse_rate,
    "_bytes": bytes_of,
    "_days": lambda text: seconds_of(text) / 86_400,
    "_s": seconds_of,
    "": count_of,
}
"""How a text is read as a number, by the end of the key's name."""


def _checked(key: str, value: Any) -> Any:
    """Refuse what a key cannot be."""
    if key in _CHOICES and value and value.lower() not in _CHOICES[key]:
        near = nearest(value, _CHOICES[key])
        raise ConfigurationError(f"{key} cannot be '{value}'{near}")
    if key == "metrics.listen" and value:
        address_of(value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        least, most = _RANGES.get(key, (0, math.inf))
        if not least <= value <= most or math.isinf(value):
            bounds = f"{least} to {most}" if math.isfinite(most) else f"{least} or more"
            raise ConfigurationError(f"{key} cannot be {value}; write {bounds}")
    return value


_RANGES: dict[str, tuple[float, float]] = {
    "node.port": (0, PORT_MAX),
    "storage.scrub_days": (0.001, math.inf),
    "meta.scrub_days": (0.001, math.inf),
    "client.dirty_bytes": (1, math.inf),
    "log.rotate_bytes": (0, math.inf),
    "log.keep": (0, 1000),
}
"""Least and most; others are 0 or more."""
_CHOICES = {
    "node.role": tuple(role.value for role in Role),
    "client.binding": ("kernel", "pyfuse3"),
    "log.level": ("debug", "info", "warning", "warn", "error", "critical", "fatal", "notset"),
}


def nearest(name: str, known: typing.Iterable[str]) -> str:
    """Say which known name was probably meant, or all that there are."""
    close = difflib.get_close_matches(name, list(known), n=1)
    return f"; did you mean '{close[0]}'?" if close else f"; known: {', '.join(sorted(known))}"


def _toml(value: Any) -> str:
    if isinstance(value, tuple):
        return "[" + ", ".join(_toml(v) for v in value) + "]"
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return str(value)


def write_configuration(directory: Path, configuration: Configuration) -> None:
    """Write a node directory's configuration file."""
    write_whole(directory / FILE_NAME, dump(configuration).encode(), mode=0o644)
