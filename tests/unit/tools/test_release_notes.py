"""Release versions come from git tags, and release notes list what changed for users."""

import re

import pytest

from tools.release import notes
from tools.shell import BuildError, git


def commit(repository, subject, *paths, tag=""):
    git("init", repository=repository)
    for path in paths:
        (repository / path).parent.mkdir(parents=True, exist_ok=True)
        (repository / path).write_text(subject)
    git("add", ".", repository=repository)
    author = ("-c", "user.name=A", "-c", "user.email=a@example.org")
    git(*author, "commit", "-m", subject, repository=repository)
    if tag:
        git("tag", tag, repository=repository)


def test_notes_list_the_changes_to_installed_code_by_version(tmp_path):
    commit(tmp_path, "Start", "cfs/a.py", tag="v0.9.0")
    commit(tmp_path, "Fix a leak", "cfs/a.py", tag="experiment")
    commit(tmp_path, "Add --as <user>", "cfs/cli/a.py", "man/cfs.1")
    commit(tmp_path, "Speed up a test", "tests/a.py", tag="v0.10.0")
    history = notes.by_version(tmp_path)
    assert list(history) == ["0.10.0", "0.9.0"]
    assert re.sub(r" \(.*\)", "", history["0.10.0"]) == (
        "## 0.10.0\n\n### Command line\n\n* Add --as \\<user>\n\n"
        "### Fixes and other changes\n\n* Fix a leak\n"
    )


def test_a_section_of_the_changelog_replaces_the_commits(tmp_path):
    commit(tmp_path, "Start", "cfs/a.py", notes.CHANGELOG, tag="v1.0.0")
    (tmp_path / notes.CHANGELOG).write_text(
        "# Changelog\n\n## 1.0.10\n\nLater.\n\n## 1.0.0 (feature level 7)\n\n"
        "### New\n\n* [Volumes](volumes.md#keys) have keys.\n\n## 0.2.0\n\nEarlier.\n"
    )
    commit(tmp_path, "Fix a leak", "cfs/a.py", tag="v1.0.1")
    history = notes.by_version(tmp_path)
    assert history["1.0.0"].partition("\n\n")[2] == "### New\n\n* Volumes have keys.\n"
    assert "* Fix a leak" in history["1.0.1"]


def test_only_a_clean_tagged_checkout_has_a_version(tmp_path):
    commit(tmp_path, "Start", "a", tag="v1.0.0")
    assert notes.tagged_version(tmp_path) == "1.0.0"
    (tmp_path / "b").touch()
    with pytest.raises(BuildError, match="uncommitted"):
        notes.tagged_version(tmp_path)
    commit(tmp_path, "Continue")
    with pytest.raises(BuildError, match="0 release tags"):
        notes.tagged_version(tmp_path)
