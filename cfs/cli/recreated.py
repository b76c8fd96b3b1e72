"""Checks and recreates the parent directories of a path that is restored from a snapshot."""

from __future__ import annotations

import contextlib
import os
import stat
from functools import partial
from pathlib import Path

from cfs.cli.mount_calls import MountCalls
from cfs.cli.mounted import SNAPSHOTS, MountedPath
from cfs.core.errors import Refused
from cfs.fs.trash.allowance import Allowance
from cfs.fs.trash.directories import admits_more, copy_attributes, create_directory

_OPEN = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


def check_parents(
    place: MountedPath, former: Path, snapshot: str, opened: Path, descriptor: int
) -> None:
    """Raise Refused if a directory that kept users out was replaced by one that admits them.

    The check goes upwards from `opened`, the path or its parent, so no rename can mislead it.
    """
    calls = MountCalls(place.in_volume()[0])
    pairs = zip(place.path.parents, former.parents, strict=False)
    for height, (path, model) in enumerate(pairs, opened == place.path):
        if model.name != path.name:  # the snapshot begins here
            return
        above = Path(f"/proc/self/fd/{descriptor}", *[".."] * height)
        with contextlib.suppress(OSError):
            if os.path.samestat((above / SNAPSHOTS / snapshot).lstat(), model.lstat()):
                continue  # it is the same directory, so its owner or root has opened it
        if admits_more(calls, above if height else descriptor, model):
            raise Refused(
                f"{path} has replaced a directory of the snapshot, and is open to more users; "
                "move it away, or give it the former owner and mode"
            )


def recreate_parents(place: MountedPath, former: Path) -> None:
    """Recreate a path's missing parent directories from their versions in a snapshot."""
    missing = [
        (path, model)
        for path, model in zip(place.path.parents, former.parents, strict=False)
        if not os.path.lexists(path)
    ]
    if not missing:
        return
    calls = MountCalls(place.in_volume()[0])
    with Allowance(calls) as allowance, contextlib.ExitStack() as stack:
        top = missing[-1][0].parent
        directory = os.open(place.root, os.O_PATH)
        stack.callback(os.close, directory)
        for name in top.relative_to(place.root).parts:
            directory = os.open(name, _OPEN | os.O_PATH, dir_fd=directory)
            stack.callback(os.close, directory)
        for path, model in reversed(missing):
            create = partial(create_directory, calls, path.name, directory, stat.S_IRWXU)
            directory = allowance.run(create)
            stack.callback(os.close, directory)
            finish = partial(copy_attributes, calls, model, directory, outdated=True)
            stack.callback(allowance.run, finish)
