"""Translates local paths on a mount to CFS paths and to paths inside snapshots."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

from cfs.core.api.snapshots import PATH_XATTR, ROOT_PREFIX
from cfs.core.api.volumes import DEFAULT_NAME, path_of, split_path
from cfs.core.errors import Refused
from cfs.fs.client.numbers import inode_of
from cfs.fs.display.escaping import stored_path
from cfs.fs.gateway.fuse.mount_table import KIND, mounts, resolved
from cfs.fs.node.quantity import ConfigurationError
from cfs.fs.trash.calls import TRASH

SNAPSHOTS = ".snapshots"


@dataclass(frozen=True, slots=True, kw_only=True)
class MountedPath:
    """A local path inside a CFS mount, with the mount details that map it to a cluster path."""

    path: Path
    """The absolute local path of a file or directory inside a CFS mount."""
    root: Path
    """The mount point of the CFS mount that contains the path."""
    bind_root: str = "/"
    """For a bind mount, the directory of the original mount that it exposes."""
    subdirectory: str = ""
    """The mounted volume or `--subdir`, as a CFS path, disregarding any bind mount."""

    @property
    def inside(self) -> str:
        """The path from the root of the CFS file system."""
        return _path(self.subdirectory, self.served)

    @property
    def served(self) -> str:
        """The file's path relative to the top directory that the mount daemon exports."""
        return _path(self.bind_root, str(self.path.relative_to(self.root)))

    def at(self, inside: str) -> Path:
        """Return the local path at which this mount exposes a CFS path."""
        return self.root / os.path.relpath(inside, _path(self.subdirectory, self.bind_root))

    def in_volume(self) -> tuple[Path, str]:
        """Return the local path of the root of this path's volume, and the path from there.

        If the mount shows only a part of the volume, they are its own root and `inside`.
        """
        name, below = split_path(self.inside)
        top = self.at(path_of(name))
        if name != DEFAULT_NAME and ".." not in top.parts and os.path.lexists(top / TRASH):
            return top, below
        return self.root, self.inside


def _path(*parts: str) -> str:
    return "/" + "/".join(n for part in parts for n in part.split("/") if n not in ("", "."))


def locate(path: Path) -> MountedPath:
    """Find the mount a path is on; the path itself need not exist. Raises Refused.

    A symbolic link in the last component is not followed.
    """
    inside = Path(resolved(path, follow=False))
    points = {mount.point: mount for mount in mounts()}
    root = next(
        (ancestor for ancestor in (inside, *inside.parents) if str(ancestor) in points), None
    )
    mount = points.get(str(root))
    if root is None or mount is None or mount.kind != KIND:
        raise Refused(
            f"{path} is not on a mounted CFS; run 'cfs mount' and use a path on the mount"
        )
    subdirectory = mount.source.partition("/")[2]
    return MountedPath(path=inside, root=root, bind_root=mount.root, subdirectory=subdirectory)


def is_mounted(path: Path) -> bool:
    """Return whether a path is on a CFS mount."""
    with contextlib.suppress(Refused):
        return bool(locate(path))
    return False


def path_inside(path: Path) -> str:
    """Return the CFS path for a path on a mount; any other absolute path is one already."""
    with contextlib.suppress(Refused):
        return locate(path).inside
    if not path.is_absolute():
        raise ConfigurationError(f"{path} is not on a mount; give its path from the root of CFS")
    return str(path)


def default_mount() -> Path:
    """Return the CFS mount of the working directory, or else the only one. Raises Refused."""
    with contextlib.suppress(Refused):
        return locate(Path.cwd()).root
    points = sorted({mount.point for mount in mounts() if mount.kind == KIND})
    if len(points) == 1:
        return Path(points[0])
    raise Refused(
        f"specify a directory: CFS is mounted at {', '.join(points)}"
        if points
        else "CFS is not mounted here; mount it with 'cfs mount'"
    )


def related(first: str, second: str) -> bool:
    """Return whether two CFS paths are equal, or one is an ancestor of the other."""
    ancestor, below = sorted((first.rstrip("/") + "/", second.rstrip("/") + "/"), key=len)
    return below.startswith(ancestor)


def directory_of(path: Path) -> tuple[int, str]:
    """Return the inode number and CFS path of a directory on a mount. Raises Refused."""
    place = locate(path)
    if not place.path.is_dir():
        raise Refused(f"{path} is not a directory; snapshots apply to directory trees")
    return inode_of(place.path.stat().st_ino), place.inside


def in_snapshot(place: MountedPath, name: str) -> Path:
    """Return where a file appears in a snapshot, even if it has since been deleted.

    The snapshot is reached through the path's nearest existing ancestor or, if its own directory
    is gone, through the trash, which only root may enter.

    Raises Refused.
    """
    ancestor, (root, inside) = place.path, place.in_volume()
    while True:
        if ancestor.is_dir() and not ancestor.is_symlink():
            snapshot = ancestor / SNAPSHOTS / name
            if snapshot.is_dir():
                candidate = snapshot / place.path.relative_to(ancestor)
                if os.path.lexists(candidate):
                    return candidate
                if ancestor == root:  # one of the whole file system may have the same name
                    break
        if ancestor == place.root:
            break
        ancestor = ancestor.parent
    trash = root / TRASH
    candidate = trash / f"{ROOT_PREFIX}{name}{inside}"
    with contextlib.suppress(OSError):
        top = os.getxattr(trash, PATH_XATTR + name).decode()
        if Path(stored_path(inside)).is_relative_to(top) and os.path.lexists(candidate):
            return candidate
    raise Refused(f"the snapshot {name} does not contain {place.inside}; see 'cfs snapshot list'")
