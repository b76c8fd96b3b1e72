"""The README's two ways to start, typed as they stand there, on a minimal Debian.

The checkout is a clone of the commit, so uncommitted changes are not in it. `make test` is left
out: its namespaces and loop devices need a whole machine.
"""

import re
import shlex

import pytest

from tests.guests.fresh import USER, fresh_guest
from tests.guests.software import TOP, build_package
from tests.system.cluster import until
from tools.shell import git

pytestmark = pytest.mark.acceptance

START = (TOP / "README.md").read_text().partition("\n## ")[0]
BUILD_S = 3000


def commands_with(word):
    """Return the lines, without comments, of the README's first code block that has a word."""
    block = next(block for block in re.findall(r"(?m)(?:^    .+\n)+", START) if word in block)
    return [line.partition(" #")[0].strip() for line in block.splitlines()]


def names_in(pattern):
    """Return the quoted words in the first passage of the README that matches a pattern."""
    return re.findall(r"`([^`]+)`", re.search(pattern, START)[0])


@pytest.fixture
def guest(tmp_path):
    with fresh_guest(tmp_path / "guest") as machine:
        assert not machine.succeeds("command -v python3 || command -v cc || command -v fusermount3")
        yield machine


def shell(guest, user, directory):
    """Return a function that types a line in a login shell, and answers its question with yes."""

    def type_line(line):
        script = shlex.quote(f"set -e; cd {directory}; {line}")
        return guest.run(f"su --login {user} --command {script}", stdin="y\n", timeout=BUILD_S)

    return type_line


def write_files(typed):
    assert typed("findmnt --noheadings --output FSTYPE mnt").stdout == "fuse.cfs\n"
    typed("head -c 20M /dev/urandom >~/data; cp ~/data mnt; cp -r /usr/share/perl5 mnt; sync mnt")
    compare_files(typed)


def compare_files(typed):
    typed("cmp ~/data mnt/data; diff -r /usr/share/perl5 mnt/perl5")


def healthy_status(typed, command):
    """Return the status, which must be ok once a new root leader has heard from the nodes."""

    def heard():
        status = typed(f"{command} status").stdout
        return "to the new root leader" not in status and status

    status = until(heard, seconds=20, what="all nodes have sent a heartbeat to the root leader")
    assert re.search(r"health +ok", status), status
    return status


def test_the_package_starts_a_cluster_and_its_console(guest, tmp_path):
    deb = build_package(tmp_path / "dist")
    guest.write(f"/srv/{deb.name}", deb.read_bytes())
    typed = shell(guest, "root", "/srv")
    printed = [typed(line).stdout for line in commands_with("apt-get install")]
    assert re.search(r"https?://\S+#token=", printed[-1])
    write_files(typed)
    healthy_status(typed, "cfs")
    typed("cfs down")
    assert not guest.succeeds("mountpoint /srv/mnt")


def test_a_checkout_starts_stops_and_restarts_a_cluster(guest):
    needed = " ".join(names_in(r"\(you need [^)]+\)"))
    guest.run(f"apt-get install --yes --no-install-recommends sudo {needed}", timeout=BUILD_S)
    git("bundle", "create", "--quiet", str(guest.root / "srv/cfs.bundle"), "HEAD")
    shell(guest, USER, "~")("git clone --quiet /srv/cfs.bundle cfs")
    typed = shell(guest, USER, "~/cfs")
    for line in commands_with("make up"):
        if line != "make test":
            print(typed(line).stdout)
    write_files(typed)

    stop, restart, state, command = names_in(r"(?m)^`make down` stops .*? The command is `[^`]+`")
    typed(f"{stop}; test -d {state}")
    assert not guest.succeeds(f"mountpoint /home/{USER}/cfs/mnt")
    typed(restart)
    compare_files(typed)
    assert "data path: native in all processes" in healthy_status(typed, command)
    typed(stop)
    assert typed("git status --porcelain").stdout == ""
