"""Immutable objects stored by `put`: their byte format, and a per-machine cache of them."""
