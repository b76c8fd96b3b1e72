"""Checks that a cluster is ready for production. They run in the operator's command.

checklist      the checks of `cfs admin preflight`
drill          the result and the preconditions that the drills share
probe          the files that a drill writes, times and verifies
outage_drill   crashes nodes under load
restore_drill  restores a backup into a scratch directory and reads its data
site_drill     fails over to the secondary site and back
benchmark      the workloads of `cfs bench`
participants   runs and times the processes of a workload on several mounts
sharing_workloads  the workloads of `cfs bench --shared-with PATH`
sharing        measures their rate, fairness and metadata traffic
"""
