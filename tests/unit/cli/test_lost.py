"""`cfs node lost` names a remedy for the secrets that outlive a revocation."""

import pytest

from cfs.cli.commands.lost import REMAINS
from cfs.core.api.cluster import Role
from cfs.core.api.methods import BY_NAME

REMEDIES = {
    "root.smb": "cfs smb user add",
    "root.tier": "cfs tier set",
    "root.web": "cfs cluster rotate-ca",
}


@pytest.mark.parametrize("method", REMEDIES)
def test_every_role_that_can_obtain_a_secret_is_told_to_replace_it(method):
    for role in {Role.META, *BY_NAME[method].callers}:
        assert any(REMEDIES[method] in step for step in REMAINS[role]), role
