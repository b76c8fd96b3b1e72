"""Paths on a mounted CFS: what they are inside it, and where snapshots show them."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

from cfs.core.errors import Refused
from cfs.fs.gateway.fuse.mount_table import KIND, mounts, resolved

SNAPSHOTS = ".snapshots"


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """A path on a mount."""

    path: Path
    """Absolute."""
    root: Path
    """The mount point."""
    bound: str = "/"
    """What a bind mount shows of the mount that it is of."""
    subdirectory: str = ""
    """What that one shows of the file system: `cfs mount --subdir`."""

    @property
    def inside(self) -> str:
        """Give the path as the file system sees it, from its own root."""
        return _path(self.subdirectory, self.seen)

    @property
    def seen(self) -> str:
        """Give the path as the process that serves the mount sees it."""
        return _path(self.bound, str(self.path.relative_to(self.root)))

    def at(self, inside: str) -> Path:
        """Give where the mount shows what is at a path inside the file system."""
        return self.root / os.path.relpath(inside, _path(self.subdirectory, self.bound))


def _path(*parts: str) -> str:
    return "/" + "/".join(n for part in parts for n in part.split("/") if n not in ("", "."))


def place_of(path: Path) -> Place:
    """Find the mount a path is on; the path itself need not exist. Raises Refused.

    A link at its end is meant itself, not where it leads.
    """
    inside = Path(resolved(path, follow=False))
    points = {mount.point: mount for mount in mounts()}
    root = next((above for above in (inside, *inside.parents) if str(above) in points), None)
    mount = points.get(str(root))
    if root is None or mount is None or mount.kind != KIND:
        raise Refused(
            f"{path} is not on a mounted CFS; mount it with 'cfs mount' and name it there"
        )
    subdirectory = mount.source.partition("/")[2]
    return Place(path=inside, root=root, bound=mount.root, subdirectory=subdirectory)


def mount_here() -> Path:
    """Give the mount that one stands in, else the only one of this machine. Raises Refused."""
    with contextlib.suppress(Refused):
        return place_of(Path.cwd()).root
    points = sorted({mount.point for mount in mounts() if mount.kind == KIND})
    if len(points) == 1:
        return Path(points[0])
    raise Refused(
        f"name a directory: CFS is mounted at {', '.join(points)}" if points
        else "CFS is not mounted here; mount it with 'cfs mount'"
    )  # fmt: skip


def related(one: str, other: str) -> bool:
    """Tell whether two paths inside CFS are the same, or one is above the other."""
    above, below = sorted((one.rstrip("/") + "/", other.rstrip("/") + "/"), key=len)
    return below.startswith(above)


def directory_of(path: Path) -> tuple[int, str]:
    """Give the inode and the inner path of a directory on a mount. Raises Refused."""
    place = place_of(path)
    if not place.path.is_dir():
        raise Refused(f"{path} is not a directory; a snapshot is of a directory and all below it")
    return place.path.stat().st_ino, place.inside


def in_snapshot(place: Place, name: str) -> Path:
    """Give where a snapshot shows a path: by the nearest directory that is still there.

    Raises Refused.
    """
    above = place.path
    while True:
        if above.is_dir() and not above.is_symlink():
            door = above / SNAPSHOTS / name
            if door.is_dir():
                found = door / place.path.relative_to(above)
                if os.path.lexists(found):
                    return found
        if above == place.root:
            raise Refused(
                f"the snapshot {name} does not show {place.inside}; see 'cfs snapshot list'"
            )
        above = above.parent
