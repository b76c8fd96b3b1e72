"""Pages describe today's product: no diary in them, and every link between them leads somewhere."""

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
    """Headings as links name them: small, without signs, with `-` for blanks."""
    titles = re.findall(r"^#+ (.*)$", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES, ids=ids)
def test_a_page_is_no_diary_and_its_links_lead_somewhere(page):
    text = page.read_text()
    assert diary(text) == []
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"[a-z]+:", link):
            continue
        target, _, anchor = link.partition("#")
        found = (page.parent / target).resolve() if target else page
        assert found.exists(), link
        installed = page.is_relative_to(TOP / "docs")
        assert not installed or found.is_relative_to(TOP / "docs"), f"{link}: not installed"
        assert not anchor or anchor in anchors(found), link


def test_code_refers_to_pages_that_are_there():
    sources = [p for name in ("cfs", "tests", "bench") for p in (TOP / name).rglob("*.py")]
    assert [
        (ids(path), page)
        for path in [*sources, *PAGES, TOP / "Makefile"]
        for page in re.findall(r"\bdocs/[\w./-]*\w|\bexamples/\w+\.\w+", path.read_text())
        if not (TOP / page).exists()
    ] == []


def spelled_out(path):
    """Every path of one like `fs/{meta,client}/leases.py`."""
    found = re.search(r"\{([^{}]*)\}", path)
    if not found:
        return [path]
    parts = (path[: found.start()] + one + path[found.end() :] for one in found[1].split(","))
    return [whole for part in parts for whole in spelled_out(part)]


def test_pages_name_modules_that_are_there():
    tops = (TOP / name for name in ("bench", "cfs", "tests"))
    known = [f"/{ids(path)}" for top in tops for path in top.rglob("*.py")]
    named = {
        (ids(page), path)
        for page in PAGES
        for quoted in re.findall(r"`([\w./{},-]+\.py)`", page.read_text())
        for path in spelled_out(quoted)
    }
    assert len(named) > 50
    assert [(page, p) for page, p in named if not any(k.endswith(f"/{p}") for k in known)] == []


@pytest.mark.parametrize(
    "said",
    ["since 2026-03-01", "in May 2026", "as of b74563b", "see #22", "issue 22", "decision 0501"],
)
def test_a_diary_is_told(said):
    assert diary(said)
