"""Build the Debian package, the single file, the wheels and the sdist."""

import argparse
import tempfile
from pathlib import Path

from tools.dist import artifacts
from tools.shell import TOP, run_main


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.dist", description=__doc__)
    parser.add_argument("--version", help="default: the version in pyproject.toml")
    parser.add_argument("--source", type=Path, default=TOP, help="the source tree")
    parser.add_argument("--out", type=Path, default=TOP / "dist", help="the output directory")
    parser.add_argument("--deb-only", action="store_true", help="build only the Debian package")
    parser.add_argument("--fast", action="store_true", help="compress less, for tests")
    options = parser.parse_args()
    tree = options.source.resolve()
    version = options.version or artifacts.declared_version(tree)
    (TOP / "build").mkdir(exist_ok=True)  # the bundle is run, and /tmp may be noexec
    with tempfile.TemporaryDirectory(dir=TOP / "build") as work:
        artifacts.build(
            tree, version, Path(work), options.out, deb_only=options.deb_only, fast=options.fast
        )
    artifacts.print_sizes(options.out)


if __name__ == "__main__":
    run_main(main)
