"""Divides long command listings in `--help` into sections, with the common commands first."""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand, TyperGroup

SECTIONS = {
    "cfs": {
        "Common commands": ("status", "console", "mount", "umount", "up", "down"),
        "Files": ("snapshot", "undelete", "trash", "clone", "quota", "sync", "explain"),
        "Cluster administration": (
            "setup",
            "cluster",
            "node",
            "admin",
            "key",
            "oidc",
            "volume",
            "class",
            "tier",
        ),
        "Gateways": ("s3", "nfs", "smb", "gateway"),
        "Replication and disaster recovery": ("backup", "site", "failover", "failback"),
        "System": (
            "serve",
            "remount",
            "warmup",
            "install-system-files",
            "mount-helper",
            "bench",
            "debug",
        ),
    },
    "node": {
        "Membership": (
            "list",
            "usage",
            "disks",
            "token",
            "join",
            "add",
            "add-disk",
            "set",
            "readdress",
            "rediscover",
            "processes",
            "maintenance",
            "drain",
            "out",
            "remove",
        ),
        "Access": ("tokens", "revoke", "lost", "readmit", "own"),
        "Repair and recovery": (
            "replace-disk",
            "rebuild-meta",
            "recover-meta",
            "restore-meta",
            "discard-mirror",
            "recover-admin",
        ),
    },
}
"""The section titles and their commands, in display order, by the name of the command group."""


class SectionedGroup(TyperGroup):
    """A command group whose help lists its commands in sections, if `SECTIONS` defines any."""

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the command names in display order, with unlisted commands last."""
        rank = {name: index for index, name in enumerate(self._titles())}
        return sorted(super().list_commands(ctx), key=lambda name: rank.get(name, len(rank)))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print a command group's help with one panel per section."""
        for name, title in self._titles().items():
            if isinstance(command := self.commands.get(name), TyperCommand | TyperGroup):
                command.rich_help_panel = title
        super().format_help(ctx, formatter)

    def _titles(self) -> dict[str, str]:
        sections = SECTIONS.get(self.name or "", {})
        return {name: title for title, names in sections.items() for name in names}
