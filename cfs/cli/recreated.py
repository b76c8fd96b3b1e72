"""Recreates the missing parent directories of a path that is restored from a snapshot."""

from __future__ import annotations

import contextlib
import os
import stat
from functools import partial
from pathlib import Path

from cfs.cli.mount_calls import MountCalls
from cfs.cli.mounted import MountedPath
from cfs.fs.trash.allowance import Allowance
from cfs.fs.trash.directories import copy_attributes, create_directory

_OPEN = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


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
