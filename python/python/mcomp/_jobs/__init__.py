"""Scratch clusters, which run on the machines of a job and last no longer than the job."""
