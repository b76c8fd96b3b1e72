"""Tests that every kind of member that runs a `Files` may call the methods that `Files` uses.

A node closes the connection on a forbidden method. Some calls happen only under contention or after
a long time, so no other test is sure to make them with every role.
"""

import ast
from pathlib import Path

import pytest

import cfs.fs
from cfs.core.api import methods
from cfs.core.api.cluster import Role
from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER, Scope

TENANT = Scope(1, tenant=True)
FS = Path(cfs.fs.__file__).parent
SOURCES = [*FS.glob("client/**/*.py"), FS / "data/fragment_client.py", FS / "node/volume_keys.py"]

ONLY_WITH_PERMISSION = {"meta.accessed"}
"""`connect` turns access times off for a role that may not report them."""
FOR_USERS = {"root.take", "root.job", "root.job_control", "meta.purge"}
"""A user of a mount or of the API asks for these, and a job never does."""
FOR_NFS = {"meta.receipt"}
"""It follows only an operation with a request id, which only an NFS gateway sends."""
FOR_WRITING = {"meta.journal", "store.put", "store.find", "store.publish", "root.trash_allowance"}
READING = ONLY_WITH_PERMISSION | FOR_USERS | FOR_NFS | FOR_WRITING
UNUSED = [
    (Role.CLIENT, DEFAULT_SCOPE, set()),
    (Role.CLIENT, WHOLE_CLUSTER, set()),
    (Role.CLIENT, TENANT, FOR_NFS),
    (Role.GATEWAY, DEFAULT_SCOPE, set()),
    (Role.GATEWAY, WHOLE_CLUSTER, set()),
    (Role.ADMIN, WHOLE_CLUSTER, set()),
    (Role.META, WHOLE_CLUSTER, ONLY_WITH_PERMISSION | FOR_USERS | FOR_NFS),
    (Role.READER, DEFAULT_SCOPE, READING),
    (Role.READER, TENANT, READING),
]


@pytest.fixture(scope="module")
def called():
    """The methods that the client's modules name."""
    names = set()
    for path in SOURCES:
        if "methods" in (text := path.read_text()):
            nodes = list(ast.walk(ast.parse(text)))
            names |= {node.id for node in nodes if isinstance(node, ast.Name)}
            names |= {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    rows = (getattr(methods, name, None) for name in names)
    return {row for row in rows if isinstance(row, methods.Method)}


@pytest.mark.parametrize(("role", "scope", "unused"), UNUSED)
def test_a_member_may_call_all_that_its_client_calls(called, role, scope, unused):
    assert {"meta.entry_changes", "store.get", "root.keys"} <= called
    assert {method for method in called if not method.allows(role, scope)} <= unused
