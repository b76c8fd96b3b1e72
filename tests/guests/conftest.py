import shutil

import pytest

from tests.guests import emulated
from tests.guests.software import build_dist
from tests.system.cluster import ALL_CASES
from tests.system.conftest import REASON


@pytest.fixture(scope="session", autouse=True)
def _can_boot_guests():
    if not ALL_CASES:
        pytest.skip("runs in 'make guests'")
    if REASON:
        pytest.skip(REASON)
    if not (shutil.which("systemd-nspawn") and shutil.which("mmdebstrap")):
        pytest.skip("needs systemd-nspawn and mmdebstrap, which 'make guests' installs")


@pytest.fixture(scope="session")
def can_emulate():
    if not all(map(shutil.which, emulated.PROGRAMS)):
        pytest.skip("needs QEMU and BusyBox, which 'make guests' installs")


@pytest.fixture(scope="session")
def dist(tmp_path_factory):
    """The directory with all installable files of the working tree."""
    return build_dist(tmp_path_factory.mktemp("dist"))


@pytest.fixture(scope="session")
def deb(dist):
    """The Debian package of the working tree."""
    return next(dist.glob("*.deb"))


@pytest.fixture(scope="session")
def wheel(dist):
    """The wheel of the working tree."""
    return next(dist.glob("cfs-*.whl"))
