"""`make release` with real cosign, and the manual's commands to verify it, without a network."""

import base64
import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest
import zstandard

from tests.system.cluster import run
from tools.dist.bundle import SOURCES
from tools.release.cosign import PROGRAM
from tools.shell import TOP

pytestmark = [
    pytest.mark.acceptance,
    pytest.mark.skipif(not PROGRAM.exists(), reason="needs cosign: run 'make release-tools'"),
]
VERIFY = re.findall(r"(?m)^    (.*cosign\.pub.*)$", (TOP / "docs/packages.md").read_text())


def offline(line, directory, *, check=True):
    path = f"{PROGRAM.parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "COSIGN_PASSWORD": "test"}
    return run(
        "unshare",
        "--net",
        "sh",
        "-ec",
        line,
        cwd=directory,
        env=environment,
        check=check,
        timeout=1200,
    )


@pytest.fixture(scope="module")
def dist(tmp_path_factory):
    tree = tmp_path_factory.mktemp("release")
    run("cp", "-a", *SOURCES, "tools", "Makefile", ".gitignore", tree, cwd=TOP)
    shutil.copytree(TOP / "engine", tree / "engine", ignore=shutil.ignore_patterns("target"))
    offline("cosign generate-key-pair; git init; git add .", tree)
    offline("git -c user.name=A -c user.email=a@example.org commit -m Start; git tag v7.8.9", tree)
    offline(f"make -o release-tools release verify VENV={sys.prefix} RELEASE_KEY=cosign.pub", tree)
    shutil.copy(tree / "cosign.pub", tree / "dist")
    return tree / "dist"


@pytest.mark.parametrize("command", VERIFY, ids=["openssl", "cosign", "provenance"])
def test_the_documented_commands_refuse_a_changed_byte(dist, command, tmp_path):
    copy = Path(shutil.copytree(dist, tmp_path / "copy"))
    offline(command, copy)
    with next(copy.glob("*.deb")).open("r+b") as package:
        package.write(b"?")
    assert offline(command, copy, check=False).returncode == 1
    offline("sha256sum *.deb >SHA256SUMS", copy)
    assert offline(command, copy, check=False).returncode == 1


def test_the_tag_determines_the_version(dist, tmp_path):
    printed = offline(f"CFS_UNPACK_DIR={tmp_path} ./cfs-linux-* --version", dist).stdout
    assert printed == "cfs 7.8.9\n"
    assert offline("dpkg-deb --field *.deb Version", dist).stdout == "7.8.9\n"
    assert "## 7.8.9" in (dist / "CHANGELOG.md").read_text()


def test_the_provenance_names_the_commit_and_the_files(dist):
    envelope = json.loads((dist / "cfs-7.8.9.intoto.jsonl").read_text())
    statement = json.loads(base64.b64decode(envelope["payload"]))
    source = statement["predicate"]["buildDefinition"]["resolvedDependencies"][0]
    assert source["digest"]["gitCommit"] == offline("git rev-parse HEAD", dist).stdout.strip()
    names = {subject["name"] for subject in statement["subject"]}
    assert names >= {"cfs-7.8.9.tar.gz", "cfs-7.8.9-py3-none-any.whl", "cfs-7.8.9.cdx.json"}


def test_the_bill_of_materials_has_embedded_libraries_and_no_development_tools(dist):
    components = json.loads((dist / "cfs-7.8.9.cdx.json").read_text())["components"]
    versions = {component["name"]: component.get("version") for component in components}
    for name in ("aws-lc", "isa-l", "liberasurecode", "liblmdb", "libssl3", "openssl", "trio"):
        assert re.match(r"\d+\.\d+", versions[name]), name
    assert {"cfs-engine", "ring", "rustls"} <= set(versions)
    assert versions["zstd"] == "{}.{}.{}".format(*zstandard.ZSTD_VERSION)
    assert not {"boto3", "mypy", "pip", "pytest"} & set(versions)
