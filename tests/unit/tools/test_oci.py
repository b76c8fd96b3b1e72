"""Tests the image archive, and the cache that keeps its layers."""

import gzip
import hashlib
import io
import json
import os
import tarfile

import pytest

from tools.dist import cache, oci


def write(directory, program):
    (directory / "layer").mkdir(parents=True)
    entries = {"/usr/bin/a": program, "bin": oci.Link("usr/bin"), "data": oci.Directory(0o700, 7)}
    layer = oci.write_layer(directory / "layer", entries, compress=True)
    digest = oci.write_archive(directory / "a.tar", "localhost/a:1", "arm64", [layer], {})
    return directory / "a.tar", digest


def test_an_archive_is_reproducible_and_every_digest_matches(tmp_path):
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o700)
    path, digest = write(tmp_path / "first", program)
    os.utime(program, (5, 5))
    assert write(tmp_path / "second", program)[0].read_bytes() == path.read_bytes()
    with tarfile.open(path) as archive:
        files = {m.name: archive.extractfile(m).read() for m in archive if m.isfile()}

    def blob(descriptor):
        content = files[f"blobs/{descriptor['digest'].replace(':', '/')}"]
        assert descriptor["digest"] == f"sha256:{hashlib.sha256(content).hexdigest()}"
        assert descriptor["size"] == len(content)
        return content

    [entry] = json.loads(files["index.json"])["manifests"]
    assert entry["digest"] == digest == oci.manifest_digest(path)
    manifest = json.loads(blob(entry))
    config, layer = json.loads(blob(manifest["config"])), gzip.decompress(blob(*manifest["layers"]))
    assert config["architecture"] == entry["platform"]["architecture"] == "arm64"
    assert config["rootfs"]["diff_ids"] == [f"sha256:{hashlib.sha256(layer).hexdigest()}"]
    with tarfile.open(fileobj=io.BytesIO(layer)) as content:
        assert [(m.name, m.mode, m.uid, m.linkname) for m in content] == [
            ("bin", 0o777, 0, "usr/bin"),
            ("data", 0o700, 7, ""),
            ("usr", 0o755, 0, ""),
            ("usr/bin", 0o755, 0, ""),
            ("usr/bin/a", 0o755, 0, ""),
        ]


def test_the_cache_keeps_only_complete_and_recent_results(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))

    def fail(directory):
        (directory / "half").touch()
        raise OSError

    with pytest.raises(OSError):
        cache.cached("kind", ["a"], fail)
    first = cache.cached("kind", ["a"], lambda directory: (directory / "whole").touch())
    assert cache.cached("kind", ["a"], fail) == first
    assert [path.name for path in first.iterdir()] == ["whole"]
    os.utime(first, (1, 1))
    for number in range(cache.ENTRIES_MAX):
        assert first.exists()
        cache.cached("kind", [str(number)], lambda _: None)
    assert not first.exists()
