"""`cfs install-system-files` installs the files that the installation guide relies on."""

import os
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from cfs.cli.commands import system_files
from cfs.cli.commands.system_files import HELPERS, INSTALLED, PREFIX, PROGRAM, SOURCES
from tests.contract import offers

TOP = Path(__file__).parents[3]


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Run `cfs install-system-files` below a temporary root, with a stub `cfs` program."""
    program = tmp_path / "bin/cfs"
    program.parent.mkdir()
    program.write_text('#!/bin/sh\necho "$_CFS_COMPLETE"\n')
    program.chmod(0o755)
    monkeypatch.setattr(system_files.sys, "argv", [str(program)])
    app = typer.Typer()
    app.command()(system_files.install_system_files)

    def run(*words):
        return CliRunner().invoke(app, ["--root", str(tmp_path / "root"), *words])

    return run


def files_below(root):
    return {p.relative_to(root) for p in root.rglob("*") if p.is_symlink() or p.is_file()}


def test_installed_files_are_listed_replaced_and_removed(install, tmp_path):
    root = tmp_path / "root"
    assert install().exit_code == 0
    listed = set(system_files.installed(root))
    assert files_below(root) == {*listed, INSTALLED}
    assert {PROGRAM, HELPERS / "mount.cfs", PREFIX / "share/man/man1/cfs.1"} <= listed
    assert (root / PROGRAM).resolve() == tmp_path / "bin/cfs"
    assert os.access(root / HELPERS / "umount.cfs", os.X_OK)
    assert (root / system_files.PAGES / "design/mount.md").is_file()
    assert (root / system_files.COMPLETIONS["zsh"]).read_text() == "source_zsh\n"
    (root / HELPERS / "mount.cfs").write_text("of an older version")
    gone = PREFIX / "share/man/man1/cfs-gone.1"
    (root / gone).write_text("no part any more")
    with (root / INSTALLED).open("a") as file:
        file.write(f"{gone}\n")
    offers.check_answers("cfs install-system-files", install("--json").stdout)
    assert files_below(root) == {*listed, INSTALLED}
    assert (root / HELPERS / "mount.cfs").read_bytes() == (TOP / "packaging/mount.cfs").read_bytes()
    assert install("--remove", "--json").exit_code == 0
    assert files_below(root) == set()


def test_an_unrelated_program_is_not_overwritten(install, tmp_path):
    other = tmp_path / "root" / PROGRAM
    other.parent.mkdir(parents=True)
    other.write_text("another's")
    assert "not part of this installation" in str(install().exception)
    assert files_below(tmp_path / "root") == {PROGRAM}


def test_units_start_the_program_that_is_installed():
    units = list((SOURCES / "packaging/systemd").glob("*.service"))
    assert units
    for unit in units:
        # The upgrade agent finds the previous version through its PATH while a new one is on trial.
        program = "/usr/bin/env cfs" if unit.stem == "cfs-upgrade" else f"/{PROGRAM}"
        for line in unit.read_text().splitlines():
            if line.startswith(("ExecStart=", "ExecStop=")):
                assert line.partition("=")[2].startswith(f"{program} ")


def test_the_package_carries_every_file():
    project = tomllib.loads((TOP / "pyproject.toml").read_text())
    patterns = project["tool"]["setuptools"]["package-data"]["cfs.cli"]
    carried = {path.name for pattern in patterns for path in SOURCES.parent.glob(pattern)}
    put = {path.name for path, _, _ in system_files.files(Path("/bin/true"))}
    assert put - {path.name for path in system_files.COMPLETIONS.values()} <= carried


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
@pytest.mark.parametrize("role", ["meta", "storage", "gateway"])
def test_the_units_pass_the_systemd_security_analysis(role):
    unit = SOURCES / f"packaging/systemd/cfs-{role}.service"
    words = ["systemd-analyze", "security", "--offline=true", "--threshold=25", str(unit.resolve())]
    subprocess.run(words, check=True, capture_output=True)
