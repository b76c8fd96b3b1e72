"""Runs combinations of features, and the deleters under doubts; see `tests.sim.pairs`."""

import re
from pathlib import Path

import pytest

from tests.sim.test_sim import require_success
from tests.unit.seeds import commit_seed

SAMPLE = ("deduplication", "tier removal", "replication", "prune", "snapshot restore")


def test_a_seed_passes_and_repeats_its_trace():
    assert "2 runs" in require_success("--pairs", "--seeds", "1..1", "--repeat", "2")


def test_deleters_keep_the_last_good_copy():
    require_success("--deleters", *SAMPLE, "--doubts", "damaged")


@pytest.mark.acceptance
def test_clocks_that_were_behind_do_not_empty_the_trash():
    require_success("--deleters", "trash expiry", "--doubts", "all clocks behind", "restored")


@pytest.mark.acceptance
def test_a_tier_is_removed_with_the_data_of_a_metadata_backup():
    require_success("--deleters", "tier removal after rechunking", "--doubts", "none")


@pytest.mark.acceptance
def test_aborted_and_repeated_restores_and_a_slow_link():
    names = ("aborted snapshot restore", "second metadata restore", "replication over a slow link")
    require_success("--deleters", *names, "--doubts", "none")


@pytest.mark.acceptance
def test_a_secondary_reports_a_retired_key_that_a_restore_has_brought_back():
    assert "differs from this site's" in require_success("--pairs", "--seed=2787490921", "--trace")


@pytest.mark.acceptance
def test_every_schedule_and_retention_turns_over_in_400_days():
    require_success("--days", "400")


def test_the_design_page_names_existing_modules():
    root = Path(__file__).parents[2]
    named = set(re.findall(r"`([\w/]+\.py)`", (root / "docs/design/deletion.md").read_text()))
    modules = [f"/{path.relative_to(root)}" for path in root.glob("[ct]*/**/*.py")]
    assert len(named) > 30
    assert [name for name in named if not any(m.endswith(f"/{name}") for m in modules)] == []


@pytest.mark.acceptance
def test_every_deleter_under_every_doubt():
    require_success("--deleters")


@pytest.mark.acceptance
def test_fixed_seeds():
    require_success("--pairs", "--seeds", "101..140")


@pytest.mark.rotation
def test_fresh_seeds_cover_every_pair():
    first = commit_seed()
    output = require_success("--pairs", "--seeds", f"{first}..{first + 499}")
    assert re.search(r"^(\d+) of \1 pairs", output, re.MULTILINE), output


@pytest.mark.acceptance
def test_deliberate_bugs_are_found():
    from tests.sim.command import BUGS  # noqa: PLC0415 - loads the whole product

    require_success("--bugs", *(name for name in BUGS if BUGS[name].pairs), "--seeds", "1..60")
