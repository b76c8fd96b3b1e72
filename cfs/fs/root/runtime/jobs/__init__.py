"""Long-running operations, called jobs.

jobs              the interface for writing a job; read this first
runner            runs jobs on the root leader and saves their progress
progress          formats a job's progress
pace              the rate limiter
repair_scheduler  starts repair and maintenance jobs automatically
quota             the job that enables or removes a quota
trees             the jobs that clone and restore directory trees
"""
