"""The problems and events that packages declare are all gathered, and none is ever lost."""

import re
import subprocess
import sys
from pathlib import Path

import cfs.fs.root
from cfs.core.root.event_texts import DERIVED
from cfs.fs.root.reports import alerting, declarations
from cfs.fs.root.reports.declarations import EVENT_WORDINGS, PROBLEM_KINDS

SOURCE = "".join(path.read_text() for path in Path(cfs.fs.root.__file__).parent.rglob("*.py"))
STORED_CODES = """
backup_restored ca_changed class_added class_changed class_removed cluster_created copy_refused
disks_labelled diverged failed_back finding gone_back groups_placed groups_split handed_over
hold_released job_controlled job_ended job_ended_with_error job_started joined key_added
keys_retired leader maintenance_ended maintenance_started metadata_gone_back more_findings
node_changed node_removed node_state processes_set profile_set promoted promoted_alone
replicas_placed replication_begun replication_limited replication_paused replication_resumed
restore_aborted revoked setting_set shards_added site_forgotten space_released volume_added
volume_keys_rotated volume_removed more_withdrawn right_withdrawn
"""


def test_every_declared_kind_is_gathered_once():
    kinds = (*PROBLEM_KINDS, alerting.NO_LEADER, alerting.TEST)
    declared = re.findall(r'\bKind\(\s*name="(\w+)"', SOURCE)
    assert sorted(declared) == sorted({kind.name for kind in kinds})


def test_every_kind_is_detected():
    used = set(re.findall(r"\bkinds\.([A-Z_]+)", SOURCE))
    assert used == {kind.name.upper() for kind in PROBLEM_KINDS}


def test_every_declared_event_is_gathered_once():
    declared = re.findall(r'\bWording\(\s*"(\w+)"', SOURCE)
    assert sorted([*DERIVED, *declared]) == sorted(EVENT_WORDINGS)


def test_the_codes_that_releases_have_stored_keep_a_wording():
    assert set(STORED_CODES.split()) <= set(EVENT_WORDINGS)


def test_the_declarations_import_no_service():
    program = f"import sys, {declarations.__name__}; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"trio", "cfs.net"} & set(modules)
