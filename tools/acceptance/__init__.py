"""`make acceptance`: runs every test at full size, and keeps the record that a release requires.

parts    the named parts, and their test modules
tree     identifies the tested code
runner   runs one module
record   the attempts, and their summary
"""
