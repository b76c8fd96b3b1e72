"""Runs the `$ cfs …` examples of a manual page and compares their output with the page.

Every output line on the page must have the shape of a line that the command printed. Numbers, their
units and column widths may differ, and `…` stands for omitted text. The commands run as written,
except that the manual's paths are mapped to those of the test cluster.
"""

import contextlib
import re
import shlex
from collections import deque
from pathlib import Path

from cfs.fs.node.ports import SystemPorts
from tests.system.cluster import cfs

DOCS = Path(__file__).parents[2] / "docs"
EXAMPLE = re.compile(r"^( {4,})\$ (cfs .*)\n((?:\1(?!\$ ).*\n)*)", re.MULTILINE)
_UNIT_START = re.compile(r"(?<=next: )systemctl start cfs-(\w+)")
"""Advice that differs for a test cluster, which has no systemd units."""
_QUANTITY = re.compile(r"\b[0-9a-f]{8,}\b|\d+(?:[.,]\d+)*(?: ?(?:[KMGT]i?B|B|bytes|ms|s|min)\b)?")


def shape(line):
    """Reduce a line of output to the words and punctuation that are the same in every run."""
    return " ".join(re.sub("─+", "─", _QUANTITY.sub("N", line)).split())


def compare(command, documented, printed):
    """Assert that an example command printed every output line that the manual shows for it."""
    lines = [line for line in documented.splitlines() if line.strip() != "…"]
    shapes = "\n".join(map(shape, printed.splitlines()))
    assert lines, f"the page shows no output of {command}, which printed:\n{printed}"
    for line in lines:
        pattern = ".*".join(map(re.escape, shape(line).split("…")))
        assert re.search(f"^{pattern}$", shapes, re.MULTILINE), (
            f"the page shows {line.strip()!r}, but {command} printed:\n{printed}"
        )


def paths_of(cluster):
    """Map the paths that the manual uses to those of a test cluster."""
    storage = cluster.state / "storage1"
    disk = SystemPorts(storage).disks()[0]
    return {
        "/srv/cfs": Path(disk.path),
        "/var/lib/cfs/storage": storage,
        "/var/lib/cfs/meta": cluster.state / "meta1",
        "/var/lib/cfs/admin": cluster.state / "admin",
        "/mnt/elsewhere/cfs": cluster.state.parent / "backup",
        "/media/usb/master.key": cluster.state.parent / "master.key",
        "/srv/rescued": cluster.state.parent / "rescued",
        "/cfs": cluster.mount,
    }


def examples_in(page, section=None):
    """Return the examples of a page, or of the part below one of its second-level headings."""
    text = (DOCS / page).read_text()
    if section:
        (text,) = (part for part in text.split("\n## ") if part.startswith(f"{section}\n"))
    return EXAMPLE.findall(text)


@contextlib.contextmanager
def runbook(page, cluster, *, section=None):
    """Yield a function that runs the example commands of a page or a section, one per call.

    The `with` block must run them all.
    """
    examples = deque(examples_in(page, section))

    def step(expected, *, at=cluster, exit_code=0):
        _, command, documented = examples.popleft()
        assert expected in command, f"the next example in {page} is {command}"
        paths = {shown: str(real) for shown, real in paths_of(at).items()}
        prefix = re.compile(f"^(?:{'|'.join(map(re.escape, paths))})")
        words = [prefix.sub(lambda m: paths[m[0]], word) for word in shlex.split(command)[1:]]
        identity = () if "--dir" in words else ("--dir", at.state / "admin")
        done = cfs(*words, *identity, check=False, timeout=300)
        printed = done.stdout + done.stderr
        for shown, real in paths.items():
            printed = printed.replace(real, shown)
        documented = _UNIT_START.sub(r"cfs serve \1 --dir /var/lib/cfs/\1", documented)
        assert done.returncode == exit_code, f"{command} printed:\n{printed}"
        compare(command, documented, printed)

    yield step
    assert not examples, f"{page} has examples that were not run"
