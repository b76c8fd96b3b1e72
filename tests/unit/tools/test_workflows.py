"""The GitHub workflows pass their linters, pin their actions, and only call make targets."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.signing import new_key, public_pem, sign_directory
from tools.shell import TOP, run

BIN = Path(sys.prefix, "bin")
TEXT = "".join(path.read_text() for path in (TOP / ".github").rglob("*.yml"))


def test_zizmor_finds_nothing():
    assert "No findings" in run(BIN / "zizmor", "--offline", "--strict-collection", ".github")


@pytest.mark.skipif(not (BIN / "actionlint").exists(), reason="run 'make actionlint'")
def test_actionlint_finds_nothing():
    assert run(BIN / "actionlint", *(TOP / ".github/workflows").iterdir()) == ""


def test_actions_are_pinned_by_commit():
    actions = re.findall(r"uses: (\w.*)", TEXT)
    assert actions
    assert [a for a in actions if not re.fullmatch(r"\S+@[0-9a-f]{40} # v[\d.]+", a)] == []


def test_steps_only_call_make_targets_that_exist():
    called = set(re.findall(r"[\w-]+", " ".join(re.findall(r"target: ([^$\n]+)", TEXT))))
    for command in re.findall(r" run: (.*)", TEXT):
        assert re.fullmatch(r"make( [\w=:/-]+)+", command)
        called |= {word for word in command.replace("TARGET=", "").split()[1:] if "=" not in word}
    rules = "".join(path.read_text() for path in (TOP / "Makefile", *TOP.glob("*/*.mk")))
    assert called >= {"dist", "test", "guests", "fuzz", "release", "deploy"}
    assert called - set(re.findall(r"(?m)^([\w-]+):", rules)) == set()


@pytest.fixture
def make(tmp_path):
    """Run a make target on a signed release, with a fake GitHub CLI that prints its arguments."""
    key = new_key()
    (tmp_path / "dist").mkdir()
    for name in ("a.deb", "RELEASE_NOTES.md"):
        (tmp_path / "dist" / name).write_text(name)
    sign_directory(tmp_path / "dist", key)
    (tmp_path / "key").write_bytes(public_pem(key))
    (tmp_path / "gh").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    (tmp_path / "gh").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "RELEASE_KEY": "key"}
    return lambda target, **variables: subprocess.run(
        ["make", "-sf", TOP / "tools/targets.mk", target],
        cwd=tmp_path,
        env=environment | variables,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("name", ["a.deb", "unlisted.deb", "SHA256SUMS", "SHA256SUMS.sig"])
def test_verify_refuses_a_changed_or_added_file(make, tmp_path, name):
    assert make("verify").returncode == 0
    (tmp_path / "dist" / name).write_text("changed")
    assert make("verify").returncode != 0


@pytest.mark.parametrize("target", ["publish", "download"])
def test_the_tag_reaches_gh_unchanged(make, target):
    tag = 'v1 "$(HOME)"'
    assert f"\n--\n{tag}\n" in make(target, TAG=tag).stdout
    assert "name the tag" in make(target).stderr
