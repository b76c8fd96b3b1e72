"""A gateway without service addresses keeps only the capability to bind low ports."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
from cfs.fs.node.capabilities import drop_network_capabilities
drop_network_capabilities()
print(open("/proc/self/status").read())
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="granting capabilities needs root")
def test_only_the_network_capabilities_are_dropped():
    granted = "-all,+net_bind_service,+net_admin,+net_raw,+dac_override"  # the last for the source
    as_unit = ["setpriv", "--reuid=4001", f"--inh-caps={granted}", f"--ambient-caps={granted}"]
    status = subprocess.check_output([*as_unit, sys.executable, "-B", "-c", PROGRAM], text=True)
    for kind in ("Inh", "Prm", "Eff", "Amb"):
        assert f"Cap{kind}:\t{1 << 10 | 1 << 1:016x}" in status
