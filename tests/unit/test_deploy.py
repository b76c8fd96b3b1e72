"""The playbook installs only a package that the release key has signed."""

import subprocess
from pathlib import Path

import pytest

from tests.unit import signing

SCRIPT = Path(__file__).parents[2] / "deploy/ansible/roles/cfs/files/verify-release.sh"


@pytest.mark.parametrize(
    ("fault", "message"),
    [("", ""), ("changed", "does not match"), ("forged", "not signed"), ("unsigned", "not signed")],
)
def test_the_package_is_verified(tmp_path, fault, message):
    package, key = tmp_path / "cfs_1.0.0_amd64.deb", signing.new_key()
    package.write_bytes(b"package")
    signing.sign_directory(tmp_path, signing.new_key() if fault == "forged" else key)
    (tmp_path / "key").write_bytes(signing.public_pem(key))
    if fault == "changed":
        package.write_bytes(b"packagf")
    if fault == "unsigned":
        (tmp_path / "SHA256SUMS.sig").unlink()
    command = ["sh", SCRIPT, tmp_path / "key", package]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == (1 if fault else 0)
    assert message in done.stderr
