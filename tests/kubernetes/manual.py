"""Runs the commands of docs/kubernetes.md as they are printed, on the control plane's machine."""

import re
import shutil
import textwrap

from tests.kubernetes import images
from tools.shell import TOP

PAGE = TOP / "docs/kubernetes.md"
_PROGRAM = "(?:cfs|helm|kubectl) "


def commands():
    """Return the commands in blocks, with their here-documents, and those in the text."""
    text = PAGE.read_text()
    blocks = re.findall(rf"(?m)^ {{4,}}{_PROGRAM}(?:.*<<END\n(?:.*\n)*? +END$|.*)", text)
    spans = re.findall(rf"`({_PROGRAM}[^`]*)`", text)
    return [*map(textwrap.dedent, blocks), *spans]


def command(words):
    """Return the one command that contains these words."""
    (found,) = {each for each in commands() if words in each}
    return found


def example(first_line):
    """Return the indented block that starts with a line."""
    return textwrap.dedent(re.search(rf"(?m)^    {first_line}\n(    .*\n)*", PAGE.read_text())[0])


def run(kubernetes, words, *, chart=images.CHART, version="1", new="2"):
    """Run the command that contains these words, and return its output."""
    for tag in (version, new):
        shutil.make_archive(kubernetes.base / "chart", "gztar", chart.parent, chart.name)
        (kubernetes.base / "chart.tar.gz").rename(kubernetes.base / f"cfs-chart-{tag}.tgz")
    line = command(words).replace("VERSION", version).replace("NEW", new)
    cfs = f'cfs() {{ command cfs "$@" --dir {kubernetes.admin}; }}'
    script = f"cd {kubernetes.base}; {cfs}\n{line}"
    return kubernetes.control.run("bash", "-eo", "pipefail", "-c", script, timeout=900).stdout
