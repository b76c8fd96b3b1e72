"""Builds the files that users install.

The package and the single file contain the same *bundle*, a directory that runs from any path:

    bin/cfs, bin/python   launchers
    libexec/cfs           the CPython interpreter, under the name that process lists should show
    lib/python            the standard library
    lib/packages          CFS and its dependencies, as in their wheels
    lib/native            shared libraries, except the C and C++ runtimes
    licenses, debian.tsv  the notices and versions of what was taken from Debian packages
    crates.tsv            the crates in the native engine; their notices are in `licenses` too
    VERSION, BUILD        the release, and a digest of its inputs

Unlike a frozen program, a bundle runs libraries in the layout that their authors test, needs no
list of hidden imports, and passes no library path to child processes.

runtime      everything in a bundle except CFS; cached
engine       the native engine, as built by `make setup`
bundle       the wheel and sdist of a source tree, and the bundle with that wheel
debian       the Debian package
single_file  the self-extracting program
artifacts    builds all of them
"""
