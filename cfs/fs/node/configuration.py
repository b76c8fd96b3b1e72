"""Parses, validates and writes `cfs.toml`, the configuration file of a node or client.

`cfs cluster init` or `cfs node join` writes the file into the node's directory, and operators edit
it. Sizes, rates and durations may be strings with units, as on the command line (`cache_bytes =
"256M"`). Unknown sections, unknown keys and invalid values are refused, with the file, the line and
the closest known name. No other module parses configuration.
"""

from __future__ import annotations

import dataclasses
import difflib
import json
import math
import os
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
    parse_address,
    parse_count,
    parse_duration,
    parse_rate,
    parse_size,
)
from cfs.fs.node.saved_text import encoding_of

FILE_NAME = "cfs.toml"
DISK_CACHE_BYTES_MIN = 64 << 20
"""The smallest disk cache: it is written and evicted in units of up to 4 MiB."""
ConfigurationError = quantity.ConfigurationError


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSection:
    """`[node]`: configuration of this process's name, role and address in the cluster."""

    name: str = ""
    """The member name in the certificate, unique within the role."""
    role: str = ""
    """The role from the join token, such as `meta`, `storage` or `client`."""
    host: str = ""
    """Name or address at which others reach this node. See [how to change it](nodes.md)."""
    port: int = 0
    """The port on which this node listens. Without `host` or `port`, the node keeps its own."""
    domain: str = ""
    """The failure domain at the join, such as `zone1/rack2/host3`; `cfs node set` changes it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkSection:
    """`[network]`: configuration of the connections to other members of the cluster."""

    transport: str = "tcp"
    """`tcp`, or `rdma` to use [RDMA](rdma.md) wherever the other end can."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageSection:
    """`[storage]`: configuration of a storage node's disks and their scrubbing."""

    disks: tuple[str, ...] = ()
    """One data directory per device; relative paths are inside the node directory."""
    index_dir: str = ""
    """A directory on an SSD for the disks' [dedupe indexes](capacity.md#hard-disks), if any."""
    reserve_bytes: int = 0
    """Space reserved for deletes and repair; 0 means the larger of 64 MiB and 1 % of the disk."""
    scrub_days: float = 14.0
    """Scrub interval: all stored data is verified at least once in this many days."""
    scrub_bytes_per_s: int = 0
    """Rate limit of the background scrub; 0 means as fast as the interval requires."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MetaSection:
    """`[meta]`: configuration of a metadata node's small-file packing, scrubbing and mirror."""

    pack_after_s: float = 20.0
    """Age at which small files move from the metadata store into segments."""
    scrub_days: float = 14.0
    """Interval in days at which the metadata replicas are read and compared."""
    mirror: bool = True
    """Whether metadata with fewer than three replicas is [mirrored](one-machine.md) on disks."""
    storage_dir: str = ""
    """The storage node whose disks hold the mirror; empty means `../storage` or `../storage1`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSection:
    """`[client]`: configuration of a mounted client, such as its read cache and write-back."""

    dirty_bytes: int = 64 << 20
    """Maximum amount of dirty (written but not yet stored) data in a mount."""
    cache_bytes: int = 64 << 20
    """Size of the read cache of decrypted chunks."""
    disk_cache_dir: str = ""
    """Directory of the [disk cache](disk-cache.md), relative to the client's; empty disables it."""
    disk_cache_bytes: int = 10 << 30
    """Size limit of the disk cache."""
    flush_s: float = 1.0
    """Maximum age of dirty data before it is written back."""
    timeout_s: float = 0.0
    """How long a call on a mount waits for the cluster before `ETIMEDOUT`; 0 means no limit."""
    binding: str = "kernel"
    """The FUSE binding: `kernel` (built in) or `pyfuse3`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Section:
    """`[s3]`: configuration of the S3 service that `cfs backup` and `cfs admin backup` write to."""

    endpoint: str = ""
    """URL of the S3 service; empty means AWS."""
    region: str = "us-east-1"
    credentials: str = ""
    """Path of an AWS credentials file, or `env`; empty means ~/.aws/credentials, or else `env`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogSection:
    """`[log]`: configuration of the log level, log file and log rotation."""

    level: str = "info"
    """The log level: `debug`, `info`, `warning`, `error` or `critical`."""
    file: str = ""
    """The log file, rotated by size; empty means standard error, which suits systemd."""
    rotate_bytes: int = 16 << 20
    """Size at which the log file is rotated."""
    keep: int = 5
    """Number of rotated log files to keep."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricsSection:
    """`[metrics]`: configuration of the monitoring endpoint; see [metrics.md](metrics.md)."""

    listen: str = ""
    """`HOST:PORT` for `/metrics` and `/health`, without authentication; empty disables them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """The complete contents of `cfs.toml`."""

    node: NodeSection = field(default_factory=NodeSection)
    network: NetworkSection = field(default_factory=NetworkSection)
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
        advice = "run 'cfs cluster init' or 'cfs node join' first"
        homes = [path.parent / role for role in Role]
        if members := [str(home) for home in homes if os.path.lexists(home / path.name)]:
            advice = f"name the directory of one member: {', '.join(members)}"
        raise ConfigurationError(f"{path} does not exist; {advice}") from None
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
    """Return a configuration as TOML, omitting default values."""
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
    """The path and text of a configuration file, for errors with line numbers."""

    path: Path
    text: str

    def tree(self) -> dict[str, Any]:
        """Parse the configuration file's text as TOML. Raises ConfigurationError."""
        try:
            return tomllib.loads(self.text)
        except tomllib.TOMLDecodeError as error:
            position = re.search(r"at line (\d+)", str(error))
            lines = self.text.splitlines()
            number = int(position[1]) if position else len(lines)
            line = lines[number - 1].strip() if 0 < number <= len(lines) else ""
            line = line.replace("\u00a0", "\\u00a0")  # a no-break space looks like a space
            raise ConfigurationError(
                f"{self.path}, line {number}, is not TOML: {line}: {error}; "
                'write KEY = VALUE, text in quotes: host = "a.example"'
            ) from None

    def at(self, section: str, key: str = "") -> str:
        """Return "FILE, line N" for a configuration key or section; only FILE if not found."""
        inside = ""
        for number, line in enumerate(self.text.splitlines(), 1):
            header = re.match(r"\s*\[\s*[\"']?([^\]\"']*?)[\"']?\s*\]", line)
            inside = header[1] if header else inside
            word = re.match(r"\s*[\"']?([^=\"']*?)[\"']?\s*=", line)
            if inside == section and (word[1] == key if key and word else header and not key):
                return f"{self.path}, line {number}"
        return str(self.path)


def _decoded(path: Path, data: bytes) -> str:
    """Decode a file saved as UTF-8, UTF-16 or in a legacy code page.

    The code page is unknown, so it may use non-ASCII characters only in comments. Raises
    ConfigurationError.
    """
    encoding = encoding_of(data)
    try:
        return _lines(data.decode(encoding))
    except UnicodeDecodeError as error:
        if encoding != "utf-8-sig":
            raise ConfigurationError(
                f"{path} is truncated or damaged: {error}; rewrite it"
            ) from None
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
    """Normalise line endings to LF."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _section(source: _Source, name: str, section: type, content: dict[str, Any]) -> Any:
    hints = typing.get_type_hints(section)
    names = {f.name for f in dataclasses.fields(section)}
    values: dict[str, Any] = {}
    for key, value in content.items():
        if key not in names:
            raise ConfigurationError(
                f"{source.at(name, key)}: unknown key '{key}' in [{name}]{nearest(key, names)}"
            )
        try:
            values[key] = _validate_value(
                f"{name}.{key}", _typed(f"{name}.{key}", hints[key], value)
            )
        except ConfigurationError as error:
            raise ConfigurationError(f"{source.at(name, key)}: {error}") from None
    return section(**values)


def _typed(key: str, hint: Any, value: Any) -> Any:
    """Convert a configuration value to its declared type; numbers may be strings with a unit."""
    if isinstance(hint, types.GenericAlias):
        if isinstance(value, list) and all(isinstance(v, str) for v in value):
            return tuple(value)
        raise ConfigurationError(f'{key} must be a list of strings; write ["/srv/1"]')
    if isinstance(value, str) and hint in (int, float):
        for ending, read in _PARSERS.items():
            if key.endswith(ending):
                try:
                    value = hint(read(value))
                except ConfigurationError as error:
                    message = f"{key} must be {_TYPE_NAMES[hint]}: {error}"
                    raise ConfigurationError(message) from None
                break
    if hint is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if type(value) is not hint:
        raise ConfigurationError(f"{key} must be {_TYPE_NAMES[hint]}, not {value!r}")
    return value


_TYPE_NAMES = {
    str: "a quoted string",
    int: "a whole number",
    float: "a number",
    bool: "true or false",
}
_PARSERS: dict[str, Callable[[str], float]] = {
    "_bytes_per_s": parse_rate,
    "_bytes": parse_size,
    "_days": lambda text: parse_duration(text) / 86_400,
    "_s": parse_duration,
    "": parse_count,
}
"""The parsers of configuration values with units, by the suffix of the setting's name."""


def _validate_value(key: str, value: Any) -> Any:
    """Return a configuration value after checking it against its allowed choices or range."""
    if key in _CHOICES and value and value.lower() not in _CHOICES[key]:
        near = nearest(value, _CHOICES[key])
        raise ConfigurationError(f"{key} cannot be '{value}'{near}")
    if key == "metrics.listen" and value:
        parse_address(value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        minimum, maximum = _RANGES.get(key, (0, math.inf))
        if not minimum <= value <= maximum or math.isinf(value):
            bounds = f"{minimum} to {maximum}" if math.isfinite(maximum) else f"{minimum} or more"
            raise ConfigurationError(f"{key} cannot be {value}; write {bounds}")
    return value


_RANGES: dict[str, tuple[float, float]] = {
    "node.port": (0, PORT_MAX),
    "storage.scrub_days": (0.001, math.inf),
    "meta.scrub_days": (0.001, math.inf),
    "client.dirty_bytes": (1, math.inf),
    "client.disk_cache_bytes": (DISK_CACHE_BYTES_MIN, math.inf),
    "log.rotate_bytes": (0, math.inf),
    "log.keep": (0, 1000),
}
"""The allowed range of numeric configuration settings; unlisted ones must not be negative."""
_CHOICES = {
    "node.role": tuple(role.value for role in Role if role != Role.PROVISIONER),
    "network.transport": ("tcp", "rdma"),
    "client.binding": ("kernel", "pyfuse3"),
    "log.level": ("debug", "info", "warning", "warn", "error", "critical", "fatal", "notset"),
}


def nearest(name: str, names: typing.Iterable[str]) -> str:
    """Return a "did you mean" hint for a misspelt name, or list the valid names."""
    close = difflib.get_close_matches(name, list(names), n=1)
    return f"; did you mean '{close[0]}'?" if close else f"; known: {', '.join(sorted(names))}"


def _toml(value: Any) -> str:
    if isinstance(value, tuple):
        return "[" + ", ".join(_toml(v) for v in value) + "]"
    if isinstance(value, str | bool):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return str(value)


def write_configuration(directory: Path, configuration: Configuration) -> None:
    """Write a node directory's configuration file."""
    write_whole(directory / FILE_NAME, dump(configuration).encode(), mode=0o644)
