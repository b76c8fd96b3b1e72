"""The manual contains no development history and no broken links."""

import re
from pathlib import Path

import pytest

TOP = Path(__file__).parents[2]
PAGES = [
    *(TOP / name for name in ("README.md", "ARCHITECTURE.md", "tests/README.md")),
    *sorted((TOP / "docs").rglob("*.md")),
    *sorted((TOP / "examples").glob("*")),
]
MONTH = "(?:January|February|March|April|May|June|July|August|September|October|November|December)"
DIARY = {
    "date": rf"\b(?:19|20)\d\d-[01]\d(?:-[0-3]\d)?\b|\b{MONTH} (?:\d\d?, )?20\d\d\b",
    "commit": r"\b(?=[0-9a-f]*[a-f])(?=[0-9a-f]*\d)[0-9a-f]{7,40}\b",
    "issue": r"(?<![\w&(/])#\d+\b|\b(?:[Ii]ssue|[Pp]ull request|[Dd]ecision|PR) #?\d+\b",
}


def ids(path):
    return str(path.relative_to(TOP))


def diary(text):
    return [(kind, m[0]) for kind, pattern in DIARY.items() for m in re.finditer(pattern, text)]


def anchors(path):
    """Return the link anchors of a Markdown file's headings."""
    titles = re.findall(r"^#+ (.*)$", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES, ids=ids)
def test_a_page_has_no_history_and_no_broken_links(page):
    text = page.read_text()
    assert diary(text) == []
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"[a-z]+:", link):
            continue
        target, _, anchor = link.partition("#")
        destination = (page.parent / target).resolve() if target else page
        assert destination.exists(), link
        installed = page.is_relative_to(TOP / "docs")
        assert not installed or destination.is_relative_to(TOP / "docs"), f"{link}: not installed"
        assert not anchor or anchor in anchors(destination), link


def test_code_refers_to_pages_that_exist():
    sources = [p for name in ("cfs", "tests", "bench") for p in (TOP / name).rglob("*.py")]
    assert [
        (ids(path), page)
        for path in [*sources, *PAGES, TOP / "Makefile"]
        for page in re.findall(r"\bdocs/[\w./-]*\w|\bexamples/\w+\.\w+", path.read_text())
        if not (TOP / page).exists()
    ] == []


def expand_braces(path):
    """Expand the braces in a path such as `fs/{meta,client}/leases.py`."""
    braces = re.search(r"\{([^{}]*)\}", path)
    if not braces:
        return [path]
    parts = (
        path[: braces.start()] + choice + path[braces.end() :] for choice in braces[1].split(",")
    )
    return [whole for part in parts for whole in expand_braces(part)]


def test_pages_name_modules_that_exist():
    tops = (TOP / name for name in ("bench", "cfs", "tests"))
    modules = [f"/{ids(path)}" for top in tops for path in top.rglob("*.py")]
    named = {
        (ids(page), path)
        for page in PAGES
        for quoted in re.findall(r"`([\w./{},-]+\.py)`", page.read_text())
        for path in expand_braces(quoted)
    }
    assert len(named) > 50
    assert [(page, p) for page, p in named if not any(k.endswith(f"/{p}") for k in modules)] == []


@pytest.mark.parametrize(
    "text",
    ["since 2026-03-01", "in May 2026", "as of b74563b", "see #22", "issue 22", "decision 0501"],
)
def test_history_references_are_detected(text):
    assert diary(text)
