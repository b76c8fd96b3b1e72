"""Transfers a node's directory and disks from root to the node's user.

A node's directory is CFS's own. A disk may also hold other files, so only its top directory and
the names of `cfs.fs.store.layout` change owner. Everywhere, links, special files, set-id files and
other file systems stay as they are. `cfs.cli.node_files` guards against races with that user.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import stat
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from cfs.cli import units
from cfs.cli.node_files import Pinned, acting_as, pin_entry
from cfs.core.errors import Refused
from cfs.fs.display.escaping import quoted
from cfs.fs.gateway.fuse import mount_table
from cfs.fs.meta.mirror import directory as mirror
from cfs.fs.node.configuration import FILE_NAME as CONFIGURATION
from cfs.fs.store import identity, index_files, layout

USER = "cfs"
_LOST = "lost+found"
_SYSTEM = "/ /boot /etc /home /opt /root /run /tmp /usr /var /var/lib /var/lib/cfs /var/tmp".split()  # noqa: SIM905
"""Directories whose owner controls the machine, or the files of other users."""
_SEPARABLE = ("wal", "state", "processes", "log")
"""The parts of a node's directory that may be file systems of their own."""

Outcome = bool | str
"""Whether a file has changed its owner, or the reason why that has failed."""


def require_safe(place: Pinned, uid: int) -> None:
    """Raise Refused unless root can safely transfer the directory to a user.

    A user with write access to a parent could rename another of root's directories to this path. A
    mount point cannot be renamed.
    """
    if not stat.S_ISDIR(place.status.st_mode):
        raise Refused(f"{place.path} is not a directory; name the directory of a node or disk")
    mounted = place.parent is not None and place.parent.status.st_dev != place.status.st_dev
    if place.status.st_uid != uid and not place.placed_by_root and not mounted:
        raise Refused(
            f"{place.path} is below a directory that other users can change; check "
            f"that it is the right one, then run 'chown {uid} {quoted(place.path)}'"
        )


def require_safe_disk(disk: Pinned, uid: int) -> None:
    """Raise Refused unless root can safely transfer a disk's top directory to a user."""
    if str(disk.path) in _SYSTEM:
        raise Refused(
            f"{disk.path} is a directory of the system, and a disk's directory must belong to the "
            "node's user; name a new subdirectory instead"
        )
    require_safe(disk, uid)


def closed_parents(
    place: Pinned, account: pwd.struct_passwd, own: Collection[Path]
) -> list[Pinned]:
    """Return the parents of a place that a user cannot search, and that root may open to all.

    These hold nothing but members' directories and the way to the places in `own`. Raises Refused
    for any other closed parent, because its mode protects other files.
    """
    closed, parent = [], place.parent
    while parent is not None:
        if not _can_search(parent, account):
            at_home = parent.path.parts[:2] in {("/", "root"), ("/", "home")}
            if at_home or not parent.placed_by_root or not _holds_only(parent, {place.path, *own}):
                advice = (
                    "keep nodes outside of home directories"
                    if at_home
                    else f"allow search access (setfacl -m u:{account.pw_name}:x "
                    f"{quoted(parent.path)}), or choose another place"
                )
                raise Refused(
                    f"{account.pw_name} cannot reach {place.path}: {parent.path} is private; "
                    f"{advice}"
                )
            closed.append(parent)
        parent = parent.parent
    return closed


def open_parents(place: Pinned, account: pwd.struct_passwd, own: Collection[Path] = ()) -> None:
    """Let a user reach a place. Raises Refused as `closed_parents` does."""
    for parent in closed_parents(place, account, own):
        parent.handle.chmod(stat.S_IMODE(parent.status.st_mode) | stat.S_IXOTH)


def former_owners(disk: Pinned) -> set[int]:
    """Return the users from whom a disk is taken: root, and the owner of an adopted disk.

    A reinstallation may have changed the uid of the node's user.
    """
    is_adopted = any(os.path.lexists(disk.handle / name) for name in identity.NAMES)
    return {0, disk.status.st_uid} if is_adopted else {0}


def group_after_transfer(directory: os.stat_result, gid: int) -> int:
    """Return the group for a disk's top directory. A group that root has admitted keeps access."""
    return directory.st_gid if directory.st_uid == 0 and directory.st_gid != 0 else gid


class Transfer:
    """Gives the files of some owners to a user, and yields an outcome for each file.

    A file that cannot be read or changed does not keep the others from being transferred.
    """

    def __init__(self, account: pwd.struct_passwd, owners: Collection[int] = (0,)) -> None:
        self._account = account
        self._owners = set(owners) - {account.pw_uid}
        self._mount_points = {Path(mount.point) for mount in mount_table.mounts()}

    def configuration(self, node: Pinned) -> Iterator[Outcome]:
        """Transfer as much of a node's directory as the user needs to read `cfs.toml`."""
        return self._directory(node, lambda path: path == node.path / CONFIGURATION)

    def node(self, node: Pinned, disks: Collection[Path]) -> Iterator[Outcome]:
        """Transfer a node's directory, except the disks in it. Raises OSError for the top."""
        self._mount_points -= {node.path / name for name in _SEPARABLE}
        return self._directory(node, lambda path: path.name != _LOST and path not in disks)

    def disk(self, disk: Pinned) -> Iterator[Outcome]:
        """Transfer a disk's top directory and CFS's files on it. Raises OSError for the top."""
        is_used = any(map(layout.OWN_FILES.fullmatch, _names(disk)))

        def is_own(path: Path) -> bool:
            top, *below = path.relative_to(disk.path).parts
            if top == layout.INDEX:  # a common name, which only a used disk has from CFS
                return is_used and all(map(index_files.OWN_FILES.fullmatch, below))
            if top == mirror.DIRECTORY:
                return is_used and all(map(mirror.OWN_FILES.fullmatch, below))
            return bool(layout.OWN_FILES.fullmatch(top) and not below)

        return self._directory(
            disk, is_own, group_after_transfer(disk.status, self._account.pw_gid)
        )

    def _directory(
        self, directory: Pinned, is_own: Callable[[Path], bool], gid: int | None = None
    ) -> Iterator[Outcome]:
        """Transfer a tree, its top last, so that an interrupted transfer is recognisable."""
        for name in _names(directory):
            path = directory.path / name
            if is_own(path) and path not in self._mount_points:  # a mount's root may hang
                try:
                    yield from self._entry(directory, name, is_own)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    yield f"{quoted(path)}: {error.strerror}"
        yield self._chown(directory, gid)

    def _entry(
        self, directory: Pinned, name: str, is_own: Callable[[Path], bool]
    ) -> Iterator[Outcome]:
        with contextlib.ExitStack() as descriptors:
            entry = pin_entry(directory, name, descriptors)
            mode, uid = entry.status.st_mode, entry.status.st_uid
            if stat.S_ISDIR(mode):
                is_here = entry.status.st_dev == directory.status.st_dev or name in _SEPARABLE
                if is_here and uid in {*self._owners, self._account.pw_uid}:
                    yield from self._directory(entry, is_own)
            elif not stat.S_ISREG(mode) or uid not in self._owners:
                yield False
            elif mode & (stat.S_ISUID | stat.S_ISGID) or not _has_one_link(entry):
                yield f"{quoted(entry.path)}: it has a set-id bit or another hard link"
            else:
                yield self._chown(entry)

    def _chown(self, file: Pinned, gid: int | None = None) -> bool:
        if os.fstat(file.descriptor).st_uid not in self._owners:
            return False
        file.chown(self._account.pw_uid, self._account.pw_gid if gid is None else gid)
        return True


def _names(directory: Pinned) -> list[str]:
    try:
        return os.listdir(directory.handle)  # noqa: PTH208 names, to open by the descriptor
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(directory.path)) from None


def _can_search(directory: Pinned, account: pwd.struct_passwd) -> bool:
    with acting_as(account.pw_uid, account.pw_gid):
        try:
            os.stat(".", dir_fd=directory.descriptor)
        except PermissionError:
            return False
    return True


def _holds_only(directory: Pinned, own: Collection[Path]) -> bool:
    if directory.path == units.BASE_DIRECTORY:
        return True
    ways = {step for path in own for step in (path, *path.parents)}
    return all(
        name == _LOST
        or directory.path / name in ways
        or os.path.lexists(directory.handle / name / CONFIGURATION)
        for name in _names(directory)
    )


def _has_one_link(file: Pinned) -> bool:
    """Return whether a file has a single hard link, guarding against a racing unlink."""
    assert file.parent is not None
    again = os.stat(file.path.name, dir_fd=file.parent.descriptor, follow_symlinks=False)
    return (
        os.path.samestat(file.status, again)
        and file.status.st_nlink == again.st_nlink == 1
        and file.status.st_ctime_ns == again.st_ctime_ns
    )
