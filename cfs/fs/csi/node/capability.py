"""Checks how a volume is to be mounted, for the node and for the controller.

A claim is a bind mount, so it can have only the flags that the kernel applies for each mount.

The kubelet passes only the first access mode of a volume. The record of a claim has the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from cfs.core.errors import Malformed
from cfs.fs.csi.messages import Mode, VolumeCapability

_SET = ("ro", "noexec", "nosymfollow")
_CLEAR = {"rw": "ro", "exec": "noexec", "symfollow": "nosymfollow"}
_ALWAYS_APPLIED = ("defaults", "nosuid", "nodev", "relatime")
_READING = {Mode.SINGLE_NODE_READER_ONLY, Mode.MULTI_NODE_READER_ONLY}
_READ_ANYWHERE = {Mode.MULTI_NODE_READER_ONLY, Mode.MULTI_NODE_SINGLE_WRITER}
GROUP_MAX = (1 << 32) - 2


class Access(NamedTuple):
    """The limits that access modes put on one pod."""

    read_only: bool
    one_node: bool
    one_pod: bool


class Use(NamedTuple):
    """The properties that a capability requires of a mount."""

    flags: frozenset[str]
    """Those of the mount options."""
    group: int | None
    mode: int

    def access(self, recorded: Sequence[int] = ()) -> Access:
        """Return what a pod gets, given the access modes with which its claim was created.

        They count only if they begin with `mode`. Otherwise an operator has changed the
        PersistentVolume, or has written another one for the same directory.
        """
        modes = set(recorded) if self.mode in recorded[:1] else {self.mode}
        is_read_only = "ro" in self.flags or modes <= _READING
        is_shared = Mode.MULTI_NODE_MULTI_WRITER in modes or (
            is_read_only and not modes.isdisjoint(_READ_ANYWHERE)
        )
        return Access(is_read_only, not is_shared, modes == {Mode.SINGLE_NODE_SINGLE_WRITER})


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
    return Use(_flags(",".join(mount.mount_flags)), _group(mount.volume_mount_group), mode)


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
