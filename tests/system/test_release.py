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

from tests.system import podman
from tests.system.cluster import run, until
from tools.dist import architecture, sysroot
from tools.dist.bundle import SOURCES
from tools.release.cosign import PROGRAM
from tools.shell import TOP

pytestmark = [
    pytest.mark.acceptance,
    pytest.mark.skipif(not PROGRAM.exists(), reason="needs cosign: run 'make release-tools'"),
]
VERIFY = re.findall(r"(?m)^    (.*cosign\.pub.*)$", (TOP / "docs/packages.md").read_text())

PUSH = re.findall(r"(?m)^    (.*registry\.example.*)$", (TOP / "docs/container.md").read_text())
REGISTRY = "127.0.0.1:5000"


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
        timeout=2400,
    )


@pytest.fixture(scope="module")
def dist(tmp_path_factory):
    tree = tmp_path_factory.mktemp("release")
    run("cp", "-a", *SOURCES, "deploy", "tools", "Makefile", ".gitignore", tree, cwd=TOP)
    shutil.copytree(TOP / "engine", tree / "engine", ignore=shutil.ignore_patterns("target"))
    offline("cosign generate-key-pair; git init; git add .", tree)
    offline("git -c user.name=A -c user.email=a@example.org commit -m Start; git tag v7.8.9", tree)
    make = f"make -o accepted -o release-tools VENV={sys.prefix}"  # this run is part of the record
    offline(f"{make} release verify RELEASE_KEY=cosign.pub", tree)
    shutil.copy(tree / "cosign.pub", tree / "dist")
    return tree / "dist"


@pytest.mark.parametrize("command", VERIFY, ids=["openssl", "cosign", "provenance"])
def test_the_documented_commands_refuse_a_changed_byte(dist, command, tmp_path):
    copy = Path(shutil.copytree(dist, tmp_path / "copy"))
    offline(command, copy)
    with next(copy.glob("*_amd64.deb")).open("r+b") as package:
        package.write(b"?")
    assert offline(command, copy, check=False).returncode == 1
    offline("sha256sum *.deb >SHA256SUMS", copy)
    assert offline(command, copy, check=False).returncode == 1


def test_the_tag_determines_the_version(dist, tmp_path):
    printed = offline(f"CFS_UNPACK_DIR={tmp_path} ./cfs-linux-$(uname -m) --version", dist).stdout
    assert printed == "cfs 7.8.9\n"
    assert offline("dpkg-deb --field *_arm64.deb Version", dist).stdout == "7.8.9\n"
    assert offline("rpm -qp --qf '%{NVRA} ' *.rpm", dist).stdout.split() == [
        "cfs-7.8.9-1.aarch64",
        "cfs-7.8.9-1.x86_64",
    ]
    assert (
        "appVersion: 7.8.9\n" in offline("tar -xOf cfs-chart-7.8.9.tgz cfs/Chart.yaml", dist).stdout
    )
    assert "## 7.8.9" in (dist / "CHANGELOG.md").read_text()


def test_the_provenance_names_the_commit_and_the_files(dist):
    envelope = json.loads((dist / "cfs-7.8.9.intoto.jsonl").read_text())
    statement = json.loads(base64.b64decode(envelope["payload"]))
    source = statement["predicate"]["buildDefinition"]["resolvedDependencies"][0]
    assert source["digest"]["gitCommit"] == offline("git rev-parse HEAD", dist).stdout.strip()
    names = {subject["name"] for subject in statement["subject"]}
    assert names >= {"cfs-7.8.9.tar.gz", "cfs-7.8.9-py3-none-any.whl", "cfs-7.8.9.cdx.json"}
    assert names >= {"cfs-7.8.9-amd64.oci.tar", "cfs-7.8.9-arm64.oci.tar", "cfs-chart-7.8.9.tgz"}


def test_the_bill_of_materials_has_embedded_libraries_and_no_development_tools(dist):
    components = json.loads((dist / "cfs-7.8.9.cdx.json").read_text())["components"]
    versions = {component["name"]: component.get("version") for component in components}
    for name in ("aws-lc", "isa-l", "liberasurecode", "liblmdb", "libssl3", "openssl", "trio"):
        assert re.match(r"\d+\.\d+", versions[name]), name
    assert {"busybox", "cfs-engine", "libc6", "ring", "rustls"} <= set(versions)
    assert versions["zstd"] == "{}.{}.{}".format(*zstandard.ZSTD_VERSION)
    assert not {"boto3", "mypy", "pip", "pytest"} & set(versions)


@podman.NEEDED
def test_the_documented_commands_push_the_images_of_the_bill_of_materials(dist, tmp_path):
    components = json.loads((dist / "cfs-7.8.9.cdx.json").read_text())["components"]
    images = [c["purl"] for c in components if c["type"] == "container"]
    listed = {a: f"sha256:{d}" for d, a in re.findall(r"%3A(\w+)\?arch=(\w+)", " ".join(images))}
    server = sysroot.unpack(architecture.native(), "docker-registry", dependencies=False).root
    settings = {
        "version": "0.1",
        "http": {"addr": REGISTRY},
        "storage": {"filesystem": {"rootdirectory": str(tmp_path / "registry")}},
    }
    (tmp_path / "registry.yml").write_text(json.dumps(settings))
    name, plain = f"docker://{REGISTRY}/cfs:7.8.9", "--tls-verify=false"
    with podman.podman(tmp_path / "storage") as engine:
        serve = f"{server}/usr/bin/docker-registry serve {tmp_path}/registry.yml"
        pid = engine.beside("sh", "-c", f"{serve} >/dev/null 2>&1 & echo $!").stdout.strip()
        try:
            until(lambda: REGISTRY in engine.beside("ss", "-ltn").stdout, seconds=60, what=serve)
            copy, *manifest = (
                line.replace("registry.example", REGISTRY)
                .replace("oci-archive:", f"oci-archive:{dist}/")
                .replace("VERSION", "7.8.9")
                .split()
                for line in PUSH
            )
            engine.beside(*copy, "--dest-tls-verify=false")
            digest = engine.beside("skopeo", "inspect", plain, "--format={{.Digest}}", name).stdout
            assert digest.strip() == listed["amd64"]
            for words in manifest:
                engine(*words[1:3], *([plain] if "push" in words else []), *words[3:])
            index = json.loads(engine.beside("skopeo", "inspect", plain, "--raw", name).stdout)
            assert {
                m["platform"]["architecture"]: m["digest"] for m in index["manifests"]
            } == listed
            engine("rmi", "--all", "--force")
            engine("pull", plain, name)
            assert engine.run("--rm", f"{REGISTRY}/cfs:7.8.9", "--version").stdout == "cfs 7.8.9\n"
        finally:
            run("kill", pid)
