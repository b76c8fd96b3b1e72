"""Parses the parameters of a StorageClass. Unknown ones are refused, so that no typo is ignored."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from cfs.core.api.provisioning import ClaimOptions
from cfs.core.errors import Malformed

NAMES = ("volume", "storageClass", "mode", "uid", "gid", "maxInodes")
_KUBERNETES = "csi.storage.k8s.io/"
"""The prefix of the parameters that the sidecars add."""


class Parameters(NamedTuple):
    """The choices of a StorageClass; an empty volume is the provisioner's first."""

    volume: str
    settings: ClaimOptions


def parse(given: Mapping[str, str]) -> Parameters:
    """Parse a StorageClass's parameters. Raises Malformed."""
    check_known(given, NAMES)
    default = ClaimOptions()
    settings = ClaimOptions(
        storage_class=given.get("storageClass", ""),
        mode=_number(given, "mode", default.mode, base=8),
        uid=_number(given, "uid", default.uid),
        gid=_number(given, "gid", default.gid),
        inodes=_number(given, "maxInodes", default.inodes),
    )
    return Parameters(given.get("volume", ""), settings)


def check_known(given: Mapping[str, str], names: tuple[str, ...] = ()) -> None:
    """Raise Malformed for a parameter that is neither listed nor added by Kubernetes."""
    for name in sorted(given):
        if name not in names and not name.startswith(_KUBERNETES):
            advice = f"use {', '.join(names)}" if names else "this class takes none"
            raise Malformed(f"there is no parameter {name!r}: {advice}")


def label(given: Mapping[str, str], kind: str) -> str:
    """Return the namespace and name of the requesting `pvc` or `volumesnapshot`, if given."""
    parts = (given.get(f"{_KUBERNETES}{kind}/{part}") for part in ("namespace", "name"))
    return "/".join(filter(None, parts))


def _number(given: Mapping[str, str], name: str, default: int, *, base: int = 10) -> int:
    if name not in given:
        return default
    if not re.fullmatch(f"[0-{base - 1}]{{1,18}}", given[name]):
        example = "an octal number such as 0770" if base == 8 else "a number"
        raise Malformed(f"the parameter {name} is {given[name]!r}: write {example}")
    return int(given[name], base)
