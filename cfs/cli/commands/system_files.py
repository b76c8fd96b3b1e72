"""`cfs install-system-files`: install systemd units, mount helpers and documentation.

    PREFIX/bin/cfs                                the program, for units, `mount` and every shell
    PREFIX/lib/systemd/system/cfs-*.service       units: systemd.unit(5)
    PREFIX/lib/sysusers.d/cfs.conf                the user that serves nodes: sysusers.d(5)
    /sbin/{,u}mount.cfs, {,u}mount.fuse.cfs       helpers: mount(8), umount(8) look nowhere else
    PREFIX/share/man/man1, man7                   manual pages
    PREFIX/share/bash-completion, zsh, fish       completion
    PREFIX/share/doc/cfs                          the pages of docs/, and examples
    PREFIX/share/cfs/prometheus-rules.yml         alert rules
    PREFIX/share/cfs/grafana/                     dashboards
    PREFIX/share/cfs/installed                    the list of them all, one path a line

PREFIX is `/usr/local`. The files come with the package (`cfs/cli/system`, where links lead to their
sources). Installing again replaces them and removes obsolete ones; `--remove` removes them
all. An unrelated program with the same name is reported and left in place.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from cfs.cli.output.report import Json, report
from cfs.core.errors import Refused
from cfs.fs.display.escaping import one_line, quoted

PREFIX = Path("usr/local")
HELPERS = Path("sbin")
HELPER_LINKS = ("mount.fuse.cfs", "umount.cfs", "umount.fuse.cfs")
INSTALLED = PREFIX / "share/cfs/installed"
SOURCES = Path(__file__).parents[1] / "system"
PROGRAM = PREFIX / "bin/cfs"
PAGES = PREFIX / "share/doc/cfs"
SYSTEMD = Path("/run/systemd/system")
USERS = PREFIX / "lib/sysusers.d/cfs.conf"
BUNDLE = Path(sys.executable).parents[1]
"""Contains a file BUILD if this program is from a package, the single file or the image."""
PACKAGED = Path("usr/lib/cfs/BUILD")
COMPLETIONS = {
    "bash": PREFIX / "share/bash-completion/completions/cfs",
    "zsh": PREFIX / "share/zsh/site-functions/_cfs",
    "fish": PREFIX / "share/fish/vendor_completions.d/cfs.fish",
}


def install_system_files(
    remove: Annotated[bool, typer.Option("--remove", help="Uninstall the files.")] = False,  # noqa: FBT002
    root: Annotated[
        Path, typer.Option(help="Install below this directory, for building packages.")
    ] = Path("/"),
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Install systemd units, mount helpers and man pages.

    Also installs shell completion and the Prometheus alert rules. Run this as root after installing
    or upgrading the Python package.
    """
    if (BUNDLE / "BUILD").is_file():
        _leave_to_package(root, remove=remove, as_json=as_json)
        return
    if not remove and (root / PACKAGED).exists():
        raise Refused(f"the package of CFS is installed; first run '{_removal()}'")
    before = installed(root)
    if remove:
        _remove_files(root, before)
        (root / INSTALLED).unlink(missing_ok=True)
        message = f"removed {len(before)} files" if before else "nothing was installed"
        report("removed", message, as_json=as_json, files=[root / path for path in before])
    else:
        paths = _install(root, before)
        message = f"installed {len(paths)} files, listed in {one_line(root / INSTALLED)}"
        report("installed", message, as_json=as_json, files=[root / path for path in paths])
    if root == Path("/") and SYSTEMD.exists():
        if not remove:
            subprocess.run(["systemd-sysusers", f"/{USERS}"], check=False)  # noqa: S603, S607
        subprocess.run(["systemctl", "daemon-reload"], check=False)  # noqa: S607 - uses root's PATH


def _leave_to_package(root: Path, *, remove: bool, as_json: bool) -> None:
    """Succeed without changes if the package provides the files. Raises Refused."""
    if not (root / PACKAGED).exists():
        raise Refused("this build of CFS does not manage system files; install the .deb or .rpm")
    if remove:
        raise Refused(f"the system files belong to the package; run '{_removal()}'")
    report("installed", "the package has installed the files", as_json=as_json, files=[])


def _removal() -> str:
    from cfs.fs.node.release import installed_kind  # noqa: PLC0415 - slow import

    return "dnf remove cfs" if installed_kind() == "rpm" else "apt-get remove cfs"


def _install(root: Path, before: list[Path]) -> list[Path]:
    """Install the systemd units, mount helpers and documentation.

    The files are listed first, so that an interrupted run can be cleaned up.
    """
    program = _program()
    new = list(files(program))
    links = {HELPERS / name: Path("mount.cfs") for name in HELPER_LINKS}
    if program != root / PROGRAM:
        links[PROGRAM] = program
        _refuse_foreign(root / PROGRAM, PROGRAM in before)
    paths = [*links, *(path for path, _, _ in new)]
    _write_list(root, [*paths, *(path for path in before if path not in paths)])
    for path, content, mode in new:
        _write(root / path, content, mode)
    for path, target in links.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).unlink(missing_ok=True)
        (root / path).symlink_to(target)
    _remove_files(root, [path for path in before if path not in paths])
    _write_list(root, paths)
    return paths


def _refuse_foreign(link: Path, ours: bool) -> None:  # noqa: FBT001 - of this installation
    if os.path.lexists(link) and not link.is_symlink() and not ours:
        raise Refused(
            f"{link} exists and is not part of this installation; see 'ls -l {quoted(link)}'"
        )


def _remove_files(root: Path, paths: list[Path]) -> None:
    for path in paths:
        (root / path).unlink(missing_ok=True)


def _write_list(root: Path, paths: list[Path]) -> None:
    _write(root / INSTALLED, "".join(f"{path}\n" for path in paths).encode(), 0o644)


def installed(root: Path) -> list[Path]:
    """Return the paths of the installed system files, relative to `root`."""
    try:
        return [Path(line) for line in (root / INSTALLED).read_text().splitlines()]
    except FileNotFoundError:
        return []


def files(program: Path) -> Iterator[tuple[Path, bytes, int]]:
    """Yield the relative destination, content and mode of each file to install."""
    for helper in sorted((SOURCES / "packaging").glob("*mount.cfs")):
        yield HELPERS / helper.name, helper.read_bytes(), 0o755
    for unit in sorted((SOURCES / "packaging/systemd").glob("cfs-*")):
        yield PREFIX / "lib/systemd/system" / unit.name, unit.read_bytes(), 0o644
    yield USERS, (SOURCES / "packaging/systemd/cfs.conf").read_bytes(), 0o644
    for rules in sorted((SOURCES / "packaging/prometheus").glob("*.yml")):
        yield PREFIX / "share/cfs" / rules.name, rules.read_bytes(), 0o644
    for dashboard in sorted((SOURCES / "packaging/grafana").glob("*.json")):
        yield PREFIX / "share/cfs/grafana" / dashboard.name, dashboard.read_bytes(), 0o644
    for page in sorted((SOURCES / "man").glob("cfs*.?")):
        yield PREFIX / f"share/man/man{page.suffix[1:]}" / page.name, page.read_bytes(), 0o644
    for page in sorted((SOURCES / "docs").glob("**/*.md")):
        yield PAGES / page.relative_to(SOURCES / "docs"), page.read_bytes(), 0o644
    for example in sorted((SOURCES / "examples").glob("*.py")):
        yield PAGES / example.name, example.read_bytes(), 0o644
    for shell, path in COMPLETIONS.items():
        result = subprocess.run(  # noqa: S603 - this program
            [program],
            env={**os.environ, "_CFS_COMPLETE": f"source_{shell}"},
            check=True,
            capture_output=True,
        )
        yield path, result.stdout, 0o644


def _program() -> Path:
    """Return the real path of the running `cfs` executable. Raises Refused."""
    for candidate in (Path(sys.argv[0]), Path(sysconfig.get_path("scripts"), "cfs")):
        if candidate.name == "cfs" and candidate.is_file():
            return candidate.resolve()
    raise Refused("this is not the installed program; install the package, then run its 'cfs'")


def _write(path: Path, content: bytes, mode: int) -> None:
    """Replace a file atomically, even if it is being executed."""
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_name(f".{path.name}.new")
    new.write_bytes(content)
    new.chmod(mode)
    new.replace(path)
