"""Reads versions from tags, and writes the notes of each release.

The notes are the release's section of the manual's changelog, or without one the subjects of its
commits. A commit is listed if it changes installed code. If it also changes the manual, users can
see the difference, and it is listed first, under the area in which it changes the most files.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from pathlib import Path

from tools.shell import BuildError, git

CHANGELOG = "docs/changelog.md"
_TAG = re.compile(r"v\d+\.\d+\.\d+")
_AREAS = {
    "cfs/fs/gateway/fuse/": "Mounts",
    "cfs/fs/client/": "Mounts",
    "cfs/fs/gateway/": "Gateways",
    "cfs/fs/metrics/": "Monitoring",
    "packaging/prometheus/": "Monitoring",
    "packaging/grafana/": "Monitoring",
    "cfs/cli/": "Command line",
    "cfs/": "Cluster",
    "packaging/": "Installation",
    "deploy/": "Installation",
}
"""The release notes heading for a changed file, by path prefix; the first match counts."""
_MANUAL = re.compile(r"man/|docs/(?!design/)")
_OTHER = "Fixes and other changes"


def tagged_version(repository: Path) -> str:
    """Return the version of a clean, complete checkout of a release tag. Raises BuildError."""
    if git("rev-parse", "--is-shallow-repository", repository=repository) == "true":
        raise BuildError("the changelog needs the whole history; run 'git fetch --unshallow'")
    if git("status", "--porcelain", repository=repository):
        raise BuildError("the checkout has uncommitted changes; see 'git status'")
    tags = _tags(repository, "--points-at")
    if len(tags) != 1:
        raise BuildError(
            f"this commit has {len(tags)} release tags and needs exactly one, as made by "
            "'git tag v1.4.0'"
        )
    return tags[0].removeprefix("v")


def by_version(repository: Path) -> dict[str, str]:
    """Return the Markdown notes of each release up to HEAD, newest first."""
    tags = _tags(repository, "--merged")
    notes = {}
    for tag, previous in zip(tags, [*tags[1:], None], strict=False):
        date = git("log", "-1", "--format=%cs", tag, repository=repository)
        body = _written_notes(repository, tag[1:]) or (
            _changes(repository, f"{previous}..{tag}") if previous else "The first release.\n"
        )
        notes[tag[1:]] = f"## {tag[1:]} ({date})\n\n{body}"
    return notes


def _tags(repository: Path, relation: str) -> list[str]:
    listed = git("tag", "--sort=-version:refname", relation, "HEAD", repository=repository)
    return [tag for tag in listed.split() if _TAG.fullmatch(tag)]


def _written_notes(repository: Path, version: str) -> str:
    """Return a version's section of the changelog, without the links, which need the manual."""
    page = repository / CHANGELOG
    for section in page.read_text().split("\n## ")[1:] if page.exists() else ():
        heading, _, body = section.partition("\n")
        if heading.split()[0] == version:
            return re.sub(r"\[([^\]]+)\]\([^):]+\)", r"\1", body.strip()) + "\n"
    return ""


def _changes(repository: Path, commits: str) -> str:
    options = ("--no-merges", "--no-renames", "--reverse", "--name-only", "--format=%x00%s (%h)")
    sections = defaultdict(list)
    for commit in git("log", *options, commits, repository=repository).split("\0")[1:]:
        subject, *paths = commit.split("\n")
        if areas := Counter(filter(None, map(_area, paths))):
            heading = areas.most_common(1)[0][0] if any(map(_MANUAL.match, paths)) else _OTHER
            sections[heading].append("* " + re.sub(r"[\\<\[*_`]", r"\\\g<0>", subject) + "\n")
    headings = sorted(sections, key=lambda heading: (heading == _OTHER, heading))
    text = "\n".join(f"### {heading}\n\n{''.join(sections[heading])}" for heading in headings)
    return text or "No changes to CFS's own code.\n"


def _area(path: str) -> str | None:
    return next((area for prefix, area in _AREAS.items() if path.startswith(prefix)), None)
