"""Build the packages, the single file, the image, the chart, the wheels and the sdist."""

import argparse
import tempfile
from pathlib import Path

from tools.dist import architecture, artifacts, sysroot
from tools.shell import TOP, run_main


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.dist", description=__doc__)
    parser.add_argument("--version", help="default: the version in pyproject.toml")
    parser.add_argument("--source", type=Path, default=TOP, help="the source tree")
    parser.add_argument("--out", type=Path, default=TOP / "dist", help="the output directory")
    parser.add_argument(
        "--architectures", nargs="*", default=[], help="amd64, arm64; default: this machine's"
    )
    parser.add_argument(
        "--only", nargs="+", choices=artifacts.KINDS, default=artifacts.KINDS, help="what to build"
    )
    parser.add_argument("--fast", action="store_true", help="compress less, for tests")
    parser.add_argument(
        "--prepare", action="store_true", help="only fetch the newest inputs into the cache"
    )
    options = parser.parse_args()
    tree = options.source.resolve()
    targets = [*map(architecture.named, options.architectures)] or [architecture.native()]
    if options.prepare:
        for target in {architecture.native(), *targets}:
            sysroot.refresh(target)
        artifacts.prepare(tree, targets)
        return
    version = options.version or artifacts.declared_version(tree)
    (TOP / "build").mkdir(exist_ok=True)  # the bundle is run, and /tmp may be noexec
    with tempfile.TemporaryDirectory(dir=TOP / "build") as work:
        artifacts.build(
            tree, version, Path(work), options.out, targets, kinds=options.only, fast=options.fast
        )
    artifacts.print_sizes(options.out)


if __name__ == "__main__":
    run_main(main)
