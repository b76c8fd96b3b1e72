"""The services run with minimal privileges, and dependencies are locked by hash."""

import re
import tomllib
from pathlib import Path

import pytest

TOP = Path(__file__).parents[2]
HARDENED = {
    "User=cfs",
    "NoNewPrivileges=yes",
    "CapabilityBoundingSet=",
    "ProtectSystem=full",
    "PrivateTmp=yes",
    "PrivateDevices=yes",
    "UMask=0077",
    "LimitCORE=0",
}


@pytest.mark.parametrize("role", ["meta", "storage"])
def test_nodes_run_as_a_user_of_their_own_without_privileges(role: str) -> None:
    lines = (TOP / f"packaging/systemd/cfs-{role}.service").read_text().splitlines()
    assert HARDENED - set(lines) == set()


@pytest.mark.parametrize("name", ["requirements.lock", "requirements-dev.lock"])
def test_every_package_is_locked_by_its_hashes(name: str) -> None:
    lock = (TOP / name).read_text().replace("\\\n", "")
    pins = re.findall(r"^\w.*", lock, re.MULTILINE)
    assert pins
    assert [pin for pin in pins if "--hash=sha256:" not in pin] == []
    assert "--require-hashes" in (TOP / "Makefile").read_text()


def test_the_package_has_a_licence() -> None:
    project = tomllib.loads((TOP / "pyproject.toml").read_text())["project"]
    assert project.get("license") == "Apache-2.0"
    assert "Apache License" in (TOP / project["license-files"][0]).read_text()
