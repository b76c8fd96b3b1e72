"""Directories and mounts for tests that act as another user."""

import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest


@pytest.fixture
def tmp_path():
    """A directory that other users can reach, unlike those of pytest."""
    path = Path(tempfile.mkdtemp(dir="/tmp")).resolve()
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


@pytest.fixture
def mount(tmp_path):
    """Return a function that mounts something until the end of the test."""

    def mount(*words):
        if subprocess.run(["mount", *words], check=False).returncode:
            pytest.skip("needs the right to mount")
        mounts.callback(subprocess.run, ["umount", "--lazy", words[-1]], check=True)

    with ExitStack() as mounts:
        yield mount


def rights(top):
    return {p: (p.lstat().st_uid, p.lstat().st_mode) for p in (top, *top.rglob("*"))}


def create(top, names):
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(name)
    return [top / name for name in names]
