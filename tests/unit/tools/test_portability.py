"""Tests the checks of binaries on small libraries that gcc builds, with the real loader."""

import ctypes

import pytest

from tools.dist import architecture, elf
from tools.shell import BuildError, run

NATIVE = architecture.native()
LIKE_PYTHON = """
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
double length(double a, double b) { return hypot(a, b) + sin(a - 3); }
long salt(void) { long n = 0; arc4random_buf(&n, sizeof n); return n; }
int greet(void) { return puts("arc4random_buf"); }
"""


def library(directory, code, *options):
    (directory / "code.c").write_text(code)
    run("gcc", "-shared", "-fPIC", "-o", "library.so", "code.c", "-lm", *options, cwd=directory)
    return directory / "library.so"


def test_symbols_that_rhel_9_lacks_are_refused_until_they_are_replaced(tmp_path):
    path = library(tmp_path, LIKE_PYTHON)
    with pytest.raises(BuildError, match=r"library.so needs GLIBC_2\.35 of libm.so.6"):
        elf.check(tmp_path, NATIVE)
    elf.use_older_symbols(path)
    elf.check(tmp_path, NATIVE)
    loaded = ctypes.CDLL(str(path))
    loaded.length.restype, loaded.salt.restype = ctypes.c_double, ctypes.c_long
    assert loaded.length(ctypes.c_double(3), ctypes.c_double(4)) == 5
    assert len({loaded.salt() for _ in range(10)}) == 10


def test_a_new_symbol_without_an_equivalent_stays_refused(tmp_path):
    path = library(tmp_path, LIKE_PYTHON + "int draw(void) { return arc4random_uniform(6); }")
    elf.use_older_symbols(path)
    with pytest.raises(BuildError, match=r"GLIBC_2\.36"):
        elf.check(tmp_path, NATIVE)


def test_another_architecture_and_too_small_pages_are_refused(tmp_path):
    path = library(tmp_path, "int one(void) { return 1; }", "-Wl,-z,max-page-size=4096")
    [other] = set(architecture.ALL) - {NATIVE}
    with pytest.raises(BuildError, match=f"is not built for {other.name}"):
        elf.check(tmp_path, other)
    content = path.read_bytes()
    path.write_bytes(content[:18] + (183).to_bytes(2, "little") + content[20:])  # EM_AARCH64
    with pytest.raises(BuildError, match="pages of 64 KiB"):
        elf.check(tmp_path, architecture.ARM64)
