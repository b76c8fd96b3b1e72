"""Tests that a bundle gets the built engine, with its crates and their licences."""

import sys

from tools.dist import architecture, engine, runtime
from tools.shell import TOP, run


def test_the_engine_is_copied_with_its_crates_and_without_the_build_directory(tmp_path):
    (tmp_path / "licenses").mkdir()
    assert engine.copy_to(tmp_path, architecture.native()).startswith(b"\x7fELF")
    run(
        sys.executable,
        "-S",
        "-c",
        "from cfs_engine import VolumeKey",
        cwd=tmp_path / runtime.PACKAGES,
    )
    crates = dict(
        line.split()[:2] for line in (tmp_path / engine.CRATE_LIST).read_text().splitlines()
    )
    assert {"pyo3", "ring", "rustls", "zstd-sys"} <= crates.keys()
    assert not {"cc", "syn", "windows-sys"} & crates.keys()
    assert "Apache License" in (tmp_path / f"licenses/rust-rustls-{crates['rustls']}").read_text()
    for path in tmp_path.rglob("*.dist-info/*"):
        assert f"{TOP}/engine" not in path.read_text()
