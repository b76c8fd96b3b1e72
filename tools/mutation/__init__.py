"""Mutation testing of the code that acknowledges, orders or deletes data; see tests/README.md.

mutmut cannot drop a statement and leaves decorated functions alone, so it misses a forgotten sync
and every property of the lease machines. Cosmic Ray drops no statement either, and starts pytest
for each mutant, which takes seconds. Both run tests that a mutant cannot affect.

areas      the functions to mutate, their tests and their harmless mutants: one file for each area
operators  rewrites a module so that it contains all its mutants, each behind a probe
probes     switch one mutant on, and record which of the others would have made a difference
runner     runs one test on one mutant, in a process that is forked from a warm pytest
campaign   tries all mutants of an area, keeps the results and compares them with the list
"""
