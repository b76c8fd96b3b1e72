"""Each role really starts, from a new interpreter, and imports no code of other roles.

The other system tests fork their daemons from an interpreter that has imported every module.
"""

import os
import re
import sys

import pytest

from cfs.cli.commands.up import free_port
from tests.system.cluster import Cluster, run

FUSE, S3, CLIENT = "cfs.fs.gateway.fuse.kernel.session", "cfs.fs.gateway.s3", "cfs.fs.client.files"
METADATA, STORAGE = "cfs.fs.meta.replicas.host", "cfs.fs.store.service"
OF_COMMANDS = ("rich", "pygments", "Crypto")
ROLES = {
    "meta1": ({METADATA}, {FUSE, S3, STORAGE, "duckdb", "obstore", *OF_COMMANDS}),
    "storage1": ({STORAGE}, {FUSE, S3, CLIENT, METADATA, "cfs.fs.root", "obstore", *OF_COMMANDS}),
    "client": ({FUSE, CLIENT}, {S3, METADATA, STORAGE, "cfs.fs.root", "pyfuse3", *OF_COMMANDS}),
    "gateway": ({S3, CLIENT}, {FUSE, METADATA, STORAGE, "cfs.fs.root.server", *OF_COMMANDS}),
}
"""Modules that the process of a directory must import, and modules that it must not."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    def traced(*words, **options):
        environment = os.environ | {"PYTHONPROFILEIMPORTTIME": "1"}
        return run(sys.executable, "-m", "cfs.cli.main", *words, env=environment, **options)

    base = tmp_path_factory.mktemp("start")
    instance = Cluster(base / "state", base / "mnt", traced)
    try:
        nodes = "--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1, "--groups", 8
        instance.up(*nodes, "--trial", "--s3", f"127.0.0.1:{free_port()}")
        yield instance
    finally:
        instance.down()


@pytest.mark.parametrize("name", ROLES)
def test_a_role_imports_only_its_own_code(cluster, name):
    output = "".join(log.read_text() for log in (cluster.state / name / "log").iterdir())
    # An optional import that fails is listed too, but none of the package's modules.
    modules = set(re.findall(r"(?m)^import time:.*\| +(\S+)$", output)) - {"rich"}
    packages = {module.rpartition(".")[0] for module in modules}
    needed, foreign = ROLES[name]
    assert needed <= modules | packages
    assert sorted(foreign & (modules | packages)) == []
