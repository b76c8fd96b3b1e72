"""The declarations of `cfs.core.recoveries` are complete, and every recovery does as they say."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from cfs.cli import recoveries_page
from cfs.core.meta.records import Inode
from cfs.core.recoveries import PINS, STATES, Outcome, Recovery
from cfs.core.root import records
from cfs.core.root.settings import SETTINGS
from tests.sim.recoveries.probes import PROBES

ROOT = Path(__file__).parents[2]


def found_in(package: str, pattern: str) -> set[str]:
    sources = (path.read_text() for path in (ROOT / package).rglob("*.py"))
    return {name for source in sources for name in re.findall(pattern, source, re.MULTILINE)}


def stored(field: str) -> set[str]:
    """Return the names of the state that one field of the rows must list."""
    if field == "keys":
        keys = found_in("cfs/core/root", r'^\w*(?:KEY|PREFIX) = b"(.)"')
        return keys - {records.SECRET_PREFIX.decode()}
    if field == "secrets":
        names = r'^_?SECRET\w* = "([\w-]+)"|= StoredTable\(\s*"([\w-]+)"'
        pairs = found_in("cfs/core/root", names) | found_in("cfs/fs/root", names)
        return {*map("".join, pairs), records.VOLUME_KEYS, PINS}
    return set(SETTINGS if field == "settings" else Inode.__struct_fields__)


@pytest.mark.parametrize("field", ["keys", "secrets", "settings", "attributes"])
def test_all_stored_state_is_declared_once(field):
    declared = Counter(name for state in STATES for name in getattr(state, field))
    missing = sorted(stored(field) - declared.keys())
    assert not missing, (
        f"add {missing} to `{field}=` of the row of STATES in cfs/core/recoveries.py that says "
        "what each recovery does with it. If no row fits, add one, and its probe to PROBES in "
        "tests/sim/recoveries/probes.py. Then run make man"
    )
    extra = sorted(name for name in declared if declared[name] > 1 or name not in stored(field))
    assert not extra, f"{extra} in `{field}=` of cfs/core/recoveries.py is repeated, or not stored"


def test_every_row_has_all_cells_and_a_probe():
    for state in STATES:
        assert len(state.outcomes.replace(" ", "")) == len(Recovery), state.name
        assert state.note or Outcome.MERGED not in map(state.outcome, list(Recovery)[:-1]), (
            f"add a note to '{state.name}' that says how it is merged"
        )
        assert state.name in PROBES, f"add '{state.name}' to tests/sim/recoveries/probes.py"
        assert not state.grants_access or state.outcome(Recovery.METADATA) == Outcome.KEPT
    assert len(PROBES) == len(STATES)


def test_the_manual_has_the_declared_table():
    text = (ROOT / recoveries_page.PAGE).read_text()
    assert text == recoveries_page.page(text), "run 'make man'"


def run(scene: str) -> str:
    command = [sys.executable, "-m", "tests.sim.recoveries", scene]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert not done.returncode, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(("scene", "recoveries"), [("one_site", 7), ("two_sites", 2)])
def test_every_recovery_does_what_is_declared(scene, recoveries):
    assert len(Recovery) == 9, "perform the new recovery in tests/sim/recoveries/scenes.py"
    assert f" {recoveries * len(STATES)} cells hold" in run(scene)


@pytest.mark.parametrize("scene", ["stopped_storage", "unknown_class", "withdrawn_policy"])
def test_a_metadata_restore_without_the_newer_state_says_so(scene):
    run(scene)


@pytest.mark.parametrize(
    "scene", ["limits_at_failback", "failback_after_restore", "recreated_parents"]
)
def test_protection_comes_back_with_the_data(scene):
    run(scene)


@pytest.mark.parametrize("scene", ["withdrawn_at_old_primary", "withdrawn_since_full_backup"])
def test_no_other_recovery_gives_back_a_bucket_policy(scene):
    run(scene)


def test_a_scheduled_backup_survives_missing_fragments():
    run("backup_of_lost_data")


@pytest.mark.parametrize(
    "scene",
    [
        "outdated_rights",
        "reused_volume",
        "reused_removed_volume",
        "reused_key",
        "former_role",
        "overruled_failover",
    ],
)
def test_a_failback_does_not_trust_a_reverted_site(scene):
    run(scene)


@pytest.mark.parametrize(
    "scene",
    [
        "overruled_withdrawals",
        "overruled_after_review",
        "overruled_during_review",
        "overruled_twice",
        "overruled_before_a_failover",
        "forced_beside_an_old_review",
        "overruled_one_way",
        "overruled_sessions",
        "overruled_without_a_seal",
        "overruled_by_a_diverged_site",
        "overruled_narrows_first",
    ],
)
def test_a_primary_withdraws_what_an_overruled_site_has_withdrawn(scene):
    run(scene)


@pytest.mark.parametrize("scene", ["merged_promotion", "merged_in_an_earlier_term"])
def test_a_merged_promotion_withdraws_nothing(scene):
    run(scene)


def test_other_changes_of_roles_withdraw_nothing():
    run("nothing_overruled")
