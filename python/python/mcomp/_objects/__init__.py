"""Immutable objects: their byte format, and the copy that the processes of a machine share."""
