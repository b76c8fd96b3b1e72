"""Builds the files that users install.

The packages, the single file and the image contain the same *bundle*, which runs from any path:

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

architecture  amd64 and arm64, and the emulator for the one that this machine is not
cache         keeps the results of slow steps
sysroot       Debian packages of either architecture, unpacked
wheels        the Python dependencies for an architecture
elf           checks and lowers what binaries need from a machine
runtime       everything in a bundle except CFS; cached
engine        the native engine, as built by `make setup` or cross-compiled
bundle        the wheel and sdist of a source tree, and the bundle with that wheel
system_tree   the files and scripts that both packages share
debian, rpm   the packages
single_file   the self-extracting program
oci           writes layers and image archives
image         the container image
chart         the Helm chart
artifacts     builds all of them
"""
