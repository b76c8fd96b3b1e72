"""Administrative commands for NFS exports."""

from __future__ import annotations

from typing import Literal

import msgspec

from cfs.core.api.admin.request import Request, Rules
from cfs.core.api.gateways import GATEWAYS_LEVEL, Export


class NfsExports(msgspec.Struct, frozen=True, kw_only=True):
    """The exports that were listed, added or removed."""

    exports: tuple[Export, ...]
    changed: bool = False


class NfsExportAdd(Request[NfsExports], frozen=True, kw_only=True):
    """Export a directory to networks, replacing their earlier options. Raises NotFound, Refused."""

    RULES = Rules("nfs_export_add", level=GATEWAYS_LEVEL, feature="NFS", primary_only=True)

    path: str
    networks: tuple[str, ...]
    read_only: bool = False
    squash: Literal["root", "all", "none"] = "root"
    insecure_ports: bool = False


class NfsExportRemove(Request[NfsExports], frozen=True, kw_only=True):
    """Stop exporting a directory to these networks, or to all. Raises NotFound."""

    RULES = Rules("nfs_export_remove", primary_only=True)

    path: str
    networks: tuple[str, ...] = ()


class NfsExportList(Request[NfsExports], frozen=True, kw_only=True):
    """List the NFS exports."""

    RULES = Rules("nfs_export_list", role="operator", audited=False)
