"""Checks how a volume is to be mounted, for the node and for the controller.

A claim is a bind mount, so it can have only the flags that the kernel applies for each mount.
"""

from __future__ import annotations

from typing import NamedTuple

from cfs.core.errors import Malformed
from cfs.fs.csi.messages import Mode, VolumeCapability

_SET = ("ro", "noexec", "nosymfollow")
_CLEAR = {"rw": "ro", "exec": "noexec", "symfollow": "nosymfollow"}
_ALWAYS_APPLIED = ("defaults", "nosuid", "nodev", "relatime")
_READING = (Mode.SINGLE_NODE_READER_ONLY, Mode.MULTI_NODE_READER_ONLY)
GROUP_MAX = (1 << 32) - 2


class Use(NamedTuple):
    """The properties that a capability requires of a mount."""

    flags: frozenset[str]
    group: int | None
    exclusive: bool


def parse(capability: VolumeCapability | None) -> Use:
    """Interpret a capability. Raises Malformed for anything that would not be applied."""
    if capability is None or capability.access_mode is None:
        raise Malformed("a volume capability with an access mode is required")
    mount, mode = capability.mount, capability.access_mode.mode
    if mount is None:
        raise Malformed("CFS has no block volumes; use volumeMode: Filesystem")
    if mode not in list(Mode):
        raise Malformed(f"the access mode {mode} is unknown; use ReadWriteMany or ReadWriteOnce")
    if mount.fs_type not in ("", "cfs"):
        raise Malformed(f"a CFS volume cannot have the type {mount.fs_type}; remove fsType")
    flags = _flags(",".join(mount.mount_flags)) | ({"ro"} if mode in _READING else set())
    return Use(flags, _group(mount.volume_mount_group), mode == Mode.SINGLE_NODE_SINGLE_WRITER)


def _flags(options: str) -> frozenset[str]:
    flags: set[str] = set()
    for option in filter(None, options.split(",")):
        if option in _SET:
            flags.add(option)
        elif option in _CLEAR:
            flags.discard(_CLEAR[option])
        elif option not in _ALWAYS_APPLIED:
            # A value may be a secret that was meant for another driver.
            raise Malformed(
                f"the mount option {option.partition('=')[0]} cannot be applied to one claim; "
                f"mountOptions may have {', '.join((*_SET, *_ALWAYS_APPLIED[1:]))}"
            )
    return frozenset(flags)


def _group(text: str) -> int | None:
    if not text:
        return None
    if not (text.isascii() and text.isdigit() and len(text) <= 10 and int(text) <= GROUP_MAX):
        raise Malformed(f"the mount group {text!r} is not a group id; set fsGroup to a number")
    return int(text)
