"""Deliberately bad code, which `scripts/lint` has to find by its extension."""

import os
