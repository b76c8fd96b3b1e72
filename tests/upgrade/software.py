"""Runs an earlier commit's software beside the current one, with the same Python.

The earlier modules are extracted from git history and come first on PYTHONPATH, so commands and all
their child processes use that commit. Package metadata is written beside them, so the program
reports its own version.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.system.cluster import cfs, checked
from tests.system.warm import Warm

OLDEST = "b74563b"
"""The oldest commit whose clusters every later version must be able to upgrade."""
PREVIOUS = {
    2: "db78445",
    3: "21860db",
    4: "9c31c3a4",
    5: "ad30bd1f",
    6: "fb1796fc",
    7: "0d6da52f",
    8: "7c296790",
    9: "90f0599c",
    10: "76352f68",
    11: "3d61758f",
    12: "07acd77d",
    13: "ef4daf78",
    14: "b66f4a12",
}
"""The last commit at each later feature level, beside whose nodes this version must run."""
RELEASED = 11
"""The feature level of the last release. Later levels belong to the coming one."""
ROOT = Path(__file__).parents[2]


class Missing(Exception):
    """Raised when an older release's git commit is unavailable; the message explains why."""


class Software:
    """A runnable CFS release for upgrade tests: the current code or an extracted older one.

    An older release is in the directory `modules`.
    """

    def __init__(self, modules=None):
        self._modules = modules

    def cfs(self, *arguments, check=True, timeout=120):
        """Run the `cfs` command of the release that this object represents.

        It behaves like `tests.system.cluster.cfs`.
        """
        if self._modules is None:
            return cfs(*arguments, check=check, timeout=timeout)
        done = self._warm.run([str(word) for word in arguments], timeout=timeout)
        return checked(done) if check else done

    @functools.cached_property
    def version(self):
        """The version string that `cfs --version` prints."""
        return self.cfs("--version").stdout.split()[1]

    def start(self, directory, *options):
        """Start the node in a directory, as its systemd unit would; does not wait for it."""
        role = directory.name.rstrip("0123456789")
        command = (sys.executable, "-P", "-m", "cfs.cli.main", "serve", role, "--dir", directory)
        with (directory / "log" / "output.log").open("ab") as log:
            return subprocess.Popen(
                list(map(str, command + options)),
                cwd="/",
                env=self._environment(),
                start_new_session=True,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    @functools.cached_property
    def _warm(self):
        return Warm("-P", environment=self._environment(ROOT))

    def _environment(self, *more):
        if self._modules is None:
            return dict(os.environ)
        path = os.pathsep.join(map(str, (self._modules, *more)))
        return os.environ | {"PYTHONPATH": path}


def earlier(commit, directory):
    """Extract a commit's software into a directory. Raises Missing without git history."""
    command = ("git", "-c", f"safe.directory={ROOT}", "archive", commit, "cfs", "pyproject.toml")
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    except FileNotFoundError:
        raise Missing("git is not installed") from None
    if done.returncode:
        text = done.stderr.decode().strip().splitlines()[-1]
        raise Missing(f"the history here does not reach back to {commit}: {text}")
    subprocess.run(("tar", "-x", "-C", directory), input=done.stdout, check=True)
    project = tomllib.loads((directory / "pyproject.toml").read_text())["project"]
    metadata = directory / f"{project['name']}-{project['version']}.dist-info"
    metadata.mkdir()
    text = f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n"
    (metadata / "METADATA").write_text(text)
    return Software(directory)
