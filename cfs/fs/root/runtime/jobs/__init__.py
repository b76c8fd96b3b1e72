"""Long-running operations, called jobs.

jobs      the interface for writing a job; read this first
runner    runs jobs on the root leader and saves their progress
commands  the administrative commands that start, list and control jobs
progress  formats a job's progress
pace      the rate limiter
"""
