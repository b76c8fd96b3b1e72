"""Mounts an overlay file system for a test."""

import contextlib

from tests.system.cluster import run


@contextlib.contextmanager
def overlay(lower, layers, merged):
    """Mount an overlay at `merged`, with its upper and work directories in `layers`."""
    for path in (layers / "upper", layers / "work", merged):
        path.mkdir(parents=True)
    options = f"lowerdir={lower},upperdir={layers}/upper,workdir={layers}/work"
    run("mount", "-t", "overlay", "overlay", "-o", options, merged)
    try:
        yield merged
    finally:
        run("umount", merged)
