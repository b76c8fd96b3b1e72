"""Simulates random combinations of features, with damaged buckets and wrong clocks.

python -m tests.sim --pairs --seeds 1..20

The invariant: data that had an intact copy at a site or in a backup still has one there, unless a
fault destroyed it or its owner gave it up, and protection that was on is still on.

run          draws a seed's features and steps, and counts the pairs of features that ran
rig          the sites of one run, and the checks of the invariant
oracle       the data and protection that users were promised, and where the data was last intact
site         one small cluster: its clients, commands and buckets
survey       finds the intact data of a site or a backup repository by reading it
s3           signed requests to an S3 gateway
shell        runs `cfs` commands on a simulated machine
timers       shortens the delays before deletions, and slows down idle polling
steps        what users and administrators do
volumes      what tenants do beside the run's files, and what administrators do with their volumes
classes      assigns storage classes, and recovers the directories that have one
rights       grants and withdraws access, and checks that it stays withdrawn
sessions     issues and revokes temporary keys, and checks that they stay revoked
notifications  subscribes the files to a webhook, and checks what its receiver gets
mishaps      damaged and unreachable buckets, wrong clocks, and lost metadata
protections  checks that settings, locks, schedules and the audit log have survived
deleters     directed scenarios: each deleter under each kind of doubt
year         hundreds of days, in which every schedule and retention turns over
directed     sequences of steps that expose deliberate bugs
bugs         deliberate bugs that these runs must detect
"""
