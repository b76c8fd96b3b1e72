"""Performs every recovery, and checks every cell of `cfs.core.recoveries`.

python -m tests.sim.recoveries [SCENE...] [--trace]

probes    change and read the state of each row
scenes    perform the recoveries, and compare the readings with the declared outcomes
corners   recoveries whose result depends on more than one change
overruled what both sites serve after the primary has overruled the other
refusals  the metadata restores that lack newer state, or must not use it
"""
