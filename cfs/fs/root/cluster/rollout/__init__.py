"""The root Raft leader's side of a canary upgrade; `cfs.fs.upgrade` is each machine's side.

job       drives a rollout through its phases; read this first
progress  the job's stored parameters and position, and the orders that follow from them
agents    the latest report of each upgrade agent
plan      chooses the canary and divides the other machines into waves
checks    judges the errors and latency of upgraded nodes
service   handles the agents' polls and the operator's commands
"""
