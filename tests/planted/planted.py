"""Deliberately bad code. `scripts/lint` proves that each of its checks rejects it."""


def without_docstring():
    pass


def without_sections(value):
    """Double the value."""
    return 2 * value
