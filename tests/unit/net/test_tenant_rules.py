"""Tests that the method table has a rule for tenants wherever one is needed."""

import pytest

from cfs.core.api.cluster import Role
from cfs.core.api.methods import METHODS, Tenants
from cfs.core.api.volumes import DEFAULT_SCOPE, Scope

MOUNTING = {Role.CLIENT, Role.READER, Role.GATEWAY}


@pytest.mark.parametrize("method", [m for m in METHODS if m.callers & MOUNTING])
def test_a_method_for_clients_has_a_rule_for_tenants(method):
    assert method.tenants is not None, f"give the row of {method} one of {list(Tenants)}"


def test_tenants_may_call_only_what_a_rule_and_their_role_allow():
    for method in METHODS:
        for role in MOUNTING:
            assert method.allows(role, DEFAULT_SCOPE) == (role in method.callers)
            if method.allows(role, Scope(3, tenant=True)):
                assert role in method.callers
                assert method.tenants in (Tenants.OWN, Tenants.SHARED)
