"""pip installs the engine's wheel of a release, and the engine then loads."""

import ast
import hashlib
import subprocess
import sys
import sysconfig

import pytest

from cfs.net import native
from tools.dist import architecture, engine, runtime
from tools.shell import TOP


@pytest.mark.skipif(native.why_missing() is not None, reason="needs the native engine")
def test_the_wheel_has_the_engine_its_licences_and_the_version_of_the_release(tmp_path):
    bundle, target = tmp_path / "bundle", tmp_path / "target"
    (bundle / runtime.PACKAGES).parent.mkdir(parents=True)
    (bundle / runtime.PACKAGES).symlink_to(sysconfig.get_path("platlib"))
    (bundle / "licenses").mkdir()
    (bundle / "licenses/rust-ring-1").write_text("a notice")
    wheel = engine.build_wheel(bundle, architecture.native(), "7.8.9", 1_700_000_000, tmp_path)
    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--target", target, wheel]
    subprocess.run(pip, check=True, capture_output=True)
    program = "import cfs_engine; print(cfs_engine.INTERFACE)"
    printed = subprocess.check_output([sys.executable, "-S", "-c", program], cwd=target)
    assert int(printed) == native.INTERFACE
    assert (target / "cfs_engine-7.8.9.dist-info/licenses/rust-ring-1").read_text() == "a notice"


def test_a_changed_interface_has_a_new_number():
    """Otherwise the previous release would load this engine, and fail at a missing method."""
    stub = ast.parse((TOP / "engine/cfs_engine.pyi").read_text())
    signatures = [
        f"{node.name}({ast.unparse(node.args)})"
        for node in ast.walk(stub)
        if isinstance(node, ast.FunctionDef)
    ]
    digest = hashlib.sha256("\n".join(sorted(signatures)).encode()).hexdigest()[:12]
    assert (native.INTERFACE, digest) == (12, "21a67a1fe7fc")
