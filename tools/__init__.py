"""Build tools, which are not installed with CFS.

acceptance  `make acceptance`: the parts of the run, and its record
dist        `make dist`: the Debian package, the single file, the wheel and the sdist
release     `make release`: version, notes, bill of materials, provenance and signatures
ci          measurements of CI runs, and their report
shell       runs other programs
"""
