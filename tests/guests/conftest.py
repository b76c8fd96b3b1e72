import shutil

import pytest

from tests.guests.software import build_wheel
from tests.system.cluster import FULL
from tests.system.conftest import REASON


@pytest.fixture(scope="session", autouse=True)
def _can_boot_guests():
    if not FULL:
        pytest.skip("runs in 'make guests'")
    if REASON:
        pytest.skip(REASON)
    if not (shutil.which("systemd-nspawn") and shutil.which("mmdebstrap")):
        pytest.skip("needs systemd-nspawn and mmdebstrap, which 'make guests' installs")


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    """A Python wheel of CFS, built from the git working tree."""
    return build_wheel(tmp_path_factory.mktemp("wheel"))
