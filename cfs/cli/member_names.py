"""Lets the name of a machine stand for the member of it that a command is about.

`cfs node join --name c` enrols the metadata node `c`, the storage node `c-disk`, and `c-gateway`,
`c-client` and so on. A member's own name always means that member, even after its revocation, so a
command that is repeated never acts on another one.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from pathlib import Path

import typer

from cfs.cli.calls import call_admin
from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.errors import Refused
from cfs.fs.display.escaping import one_line

NODES = (Role.META, Role.STORAGE)
_SUFFIX = re.compile(r"-(disk|client|reader|gateway|admin)$")


def machine_of(member: str) -> str:
    """Return the name with which a member's machine has joined."""
    return _SUFFIX.sub("", member)


def member_named(directory: Path, name: str, roles: Collection[str]) -> str:
    """Return the member in one of `roles` that a name stands for; see `choose`."""
    return choose(call_admin(directory, admin.CertificateList()).certificates, name, roles)


def choose(certificates: Sequence[admin.CertificateRow], name: str, roles: Collection[str]) -> str:
    """Return the member of that name, or else that of the machine, and print which it is.

    An unknown name is returned for the cluster to refuse. Raises Refused if several members fit.
    """
    rows = [row for row in certificates if row.role in roles]
    on_machine = [row for row in rows if row.name != name and machine_of(row.name) == name]
    current = sorted({row.name for row in on_machine if not row.revoked})
    if any(row.name == name for row in rows):
        if current and roles == NODES:
            _note(f"{name} is the metadata node; the machine's storage node is {current[0]}")
        return name
    match current or sorted({row.name for row in on_machine}):
        case []:
            return name
        case [member]:
            _note(f"machine {name}: using {member}")
            return member
        case several:
            raise Refused(f"machine {name} has the members {', '.join(several)}: name one of them")


def _note(text: str) -> None:
    typer.echo(one_line(text), err=True)
