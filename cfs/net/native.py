"""Access to the optional native engine, the package `cfs_engine`.

Callers check `available()` and then import the package. Without it, Python does the same work.
`CFS_ENGINE=off` in a process's environment disables the engine.
"""

from __future__ import annotations

import functools
import os
from typing import TYPE_CHECKING

from cfs.core.errors import Refused

if TYPE_CHECKING:
    from cfs_engine import VolumeKey

SWITCH = "CFS_ENGINE"
INTERFACE = 12
"""The version of the engine's interface. Raise it here and in `lib.rs` when that changes."""
REMEDY = "pip install the cfs_engine wheel of this release, then restart the nodes and remount"


def available() -> bool:
    """Return whether this process uses the engine."""
    return why_unavailable() is None


def why_unavailable() -> str | None:
    """Return why this process does not use the engine, or None if it does. Raises Refused."""
    setting = os.environ.get(SWITCH) or "on"
    if setting not in ("on", "off"):
        raise Refused(f"{SWITCH} is {setting!r}: set it to on or off")
    return f"{SWITCH}=off" if setting == "off" else why_missing()


def volume_key(key: bytes) -> VolumeKey | None:
    """Load a volume key into the engine, if this process uses it."""
    if not available():
        return None
    import cfs_engine  # noqa: PLC0415

    return cfs_engine.VolumeKey(key)


def encrypted_bytes() -> int:
    """Return the bytes of plaintext that the engine has encrypted in this process."""
    if not available():
        return 0
    import cfs_engine  # noqa: PLC0415

    return cfs_engine.encrypted_bytes()


@functools.cache
def why_missing() -> str | None:
    """Return why this installation has no usable engine, whatever `CFS_ENGINE` says."""
    try:
        import cfs_engine  # noqa: PLC0415
    except ModuleNotFoundError:
        return "the package cfs-engine is not installed"
    except ImportError as error:
        return f"the package cfs-engine cannot be loaded: {error}"
    if cfs_engine.INTERFACE != INTERFACE:
        return f"cfs-engine {cfs_engine.VERSION} belongs to another release of CFS"
    return None
