"""Build and sign the release of the checked-out tag, and replace dist/ with it."""

import argparse
import itertools
import json
import shutil
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from cfs.fs.node import release
from tools.dist import architecture, artifacts
from tools.dist.architecture import Architecture
from tools.release import notes, provenance, sbom
from tools.release.cosign import Signer
from tools.shell import TOP, run_main


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.release", description=__doc__)
    parser.add_argument("--key", required=True, help="cosign's private key: FILE or env://VARIABLE")
    parser.add_argument("--architectures", nargs="*", default=[], help="default: all")
    options = parser.parse_args()
    targets = [*map(architecture.named, options.architectures)] or [*architecture.ALL]
    version = notes.tagged_version(TOP)
    signer = Signer(options.key)
    (TOP / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=TOP / "build") as work:
        directory = _build(version, targets, signer, Path(work))
        shutil.rmtree(TOP / "dist", ignore_errors=True)
        directory.rename(TOP / "dist")
    artifacts.print_sizes(TOP / "dist")


def _build(version: str, targets: list[Architecture], signer: Signer, work: Path) -> Path:
    started, out = datetime.now(UTC), work / "release"
    bundles = artifacts.build(TOP, version, work, out, targets)
    history = notes.by_version(TOP)
    (out / "RELEASE_NOTES.md").write_text(history[version])
    (out / "CHANGELOG.md").write_text("\n".join(["# Changelog\n", *history.values()]))
    materials = sbom.describe(version, bundles, out)
    (out / f"cfs-{version}.cdx.json").write_text(json.dumps(materials, indent=1) + "\n")
    envelope = provenance.envelope(provenance.statement(out, TOP, version, started), signer.sign)
    (out / f"cfs-{version}.intoto.jsonl").write_text(json.dumps(envelope) + "\n")
    checksums = release.checksums_of(out)
    (out / release.CHECKSUMS).write_bytes(checksums)
    (out / release.SIGNATURE).write_bytes(signer.sign(checksums))
    for target, kind in itertools.product(targets, ("deb", "rpm")):  # as the nodes will
        release.verify(out, release.package_name(version, kind, target.machine), signer.public_pem)
    return out


if __name__ == "__main__":
    run_main(main)
