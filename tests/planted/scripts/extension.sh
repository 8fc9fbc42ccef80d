# Deliberately bad code, which `scripts/lint` has to find by its extension.
cd folder
