"""Lets a machine in with every role of its token, each in a directory of its own.

`cfs node join --dir /var/lib/cfs` makes `/var/lib/cfs/ROLE`, where the systemd units look. What was
done before an interruption is found there, and the same command goes on with the rest.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

import trio
import typer

from cfs.cli.output.report import report
from cfs.cli.output.screen import typed
from cfs.core.api.cluster import Role
from cfs.core.errors import CfsError, Refused
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.join import join
from cfs.fs.node.configuration import (
    FILE_NAME,
    Configuration,
    ConfigurationError,
    LogSection,
    NodeSection,
    StorageSection,
    write_configuration,
)
from cfs.fs.node.quantity import host_of, name_of, port_of
from cfs.fs.node.saved_text import read_secret, without_typography
from cfs.net.token import Token

PORTS = {Role.META: 7001, Role.STORAGE: 7101}
"""Where a node serves when nobody says."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Joining:
    """What is said of a node or client that joins."""

    name: str
    host: str = ""
    port: int = 0
    domain: str = ""
    disks: tuple[Path, ...] = ()
    log_file: str = ""


def enrol(token: Token, directory: Path, wanted: Joining) -> Membership:
    """Enrol and write the configuration. Raises ConfigurationError and what `join` raises.

    An enrolment of the same name that was interrupted is finished.
    """
    name, host, port = name_of(wanted.name), wanted.host, wanted.port
    port = port or PORTS.get(Role(token.role), 0)
    if host and port:
        host, port = host_of(host), port_of(port)
    home = NodeDirectory(directory)
    if (directory / FILE_NAME).exists() or not _is_member(home, token, name):
        member = trio.run(_join, token, directory, name, host, port, wanted)
        disks = wanted.disks
    else:
        member, disks = home.membership(), tuple(home.disks())
    write_configuration(
        directory,
        Configuration(
            node=NodeSection(
                name=name, role=member.role, host=member.host, port=member.port,
                domain=wanted.domain,
            ),
            storage=StorageSection(disks=tuple(str(disk.absolute()) for disk in disks)),
            log=LogSection(file=wanted.log_file),
        ),
    )  # fmt: skip
    return member


async def _join(
    token: Token, directory: Path, name: str, host: str, port: int, wanted: Joining
) -> Membership:
    return await join(
        token.encode(), directory, name=name, host=host, port=port, domain=wanted.domain,
        disks=wanted.disks,
    )  # fmt: skip


def enrol_machine(
    tokens: tuple[Token, ...], directory: Path, wanted: Joining, *, as_json: bool = False
) -> None:
    """Enrol every role in a directory below `directory`, and say so. Raises as `enrol` does."""
    if NodeDirectory(directory).exists():
        raise Refused(f"{directory} holds a node; name the directory above: each role gets its own")
    wanted = replace(wanted, name=name_of(wanted.name))
    for token in tokens:
        home = NodeDirectory(directory / token.role)
        own = _of_role(Role(token.role), wanted)
        said = f"{token.role} {own.name} has joined before"
        if not (home.path / FILE_NAME).exists() or not _is_member(home, token, own.name):
            enrol(token, home.path, own)
            said = f"joined as {token.role} {own.name}, in {typed(home.path)}"
        about = {"name": own.name, "role": token.role, "directory": home.path}
        report("joined", said, as_json=as_json, **about)


def storage_shortage(homes: Iterable[Path]) -> str:
    """Explain why the cluster that these directories have joined takes no data yet, if so."""
    try:
        maps = [known for home in homes if (known := NodeDirectory(home).load_map()) is not None]
    except (OSError, CfsError):
        return ""  # only a hint: the join has succeeded
    if not maps:
        return ""
    newest = max(maps, key=lambda known: known.epoch)
    count = len({node.domain for node in newest.nodes if node.role == Role.STORAGE})
    profile = newest.profile
    if count > profile.parity:
        return ""
    return (
        f"the cluster cannot store file data yet: profile {profile.data}+{profile.parity} needs "
        f"storage nodes on {profile.parity + 1} or more machines, and there are {count}; writes "
        "time out until more have joined"
    )


def _of_role(role: Role, wanted: Joining) -> Joining:
    """Give what is said of one role: names differ, a machine is one failure domain."""
    serves = role in PORTS
    port = wanted.port + PORTS[role] - PORTS[Role.META] if serves and wanted.port else 0
    log = Path(wanted.log_file)
    if log.is_absolute():  # else it lies in each role's directory
        log = log.with_name(f"{role}-{log.name}")
    return Joining(
        name={Role.META: wanted.name, Role.STORAGE: f"{wanted.name}-disk"}.get(
            role, f"{wanted.name}-{role}"
        ),
        host=wanted.host if serves else "",
        port=port,
        domain=(wanted.domain or wanted.name) if serves else "",
        disks=wanted.disks if role == Role.STORAGE else (),
        log_file=str(log) if wanted.log_file else "",
    )


def _is_member(home: NodeDirectory, token: Token, name: str) -> bool:
    if not home.exists():
        return False
    member = home.membership()
    return (member.cluster_id, member.role, member.name) == (token.cluster_id, token.role, name)


def read_token(text: str, file: Path | None) -> str:
    """Give the token's text, from the command line or a file. Raises ConfigurationError.

    `-` is standard input. A terminal gives one line; anything else is read to its end.
    """
    if bool(text) == (file is not None):
        raise ConfigurationError(
            "name the token with --token-file (- for standard input) or --token"
        )
    if text and text != "-":
        return without_typography(text)
    if file is not None and file != Path("-"):
        return _decoded(file.read_bytes(), str(file))
    if sys.stdin.isatty():
        typer.echo("paste the token, then press Enter:", err=True)
        return without_typography(sys.stdin.readline())
    return _decoded(sys.stdin.buffer.read(), "standard input")


def _decoded(data: bytes, source: str) -> str:
    text = read_secret(data)
    if not text.isascii():
        raise CfsError(f"{source} holds no token; make one with 'cfs node token'")
    return text
