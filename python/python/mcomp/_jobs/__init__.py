"""Support for jobs: scratch clusters on their machines, and keys for tasks that are run again."""
