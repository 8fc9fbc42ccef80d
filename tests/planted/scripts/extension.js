// Deliberately bad code, which `scripts/lint` has to find by its extension.
export const isZero = (value) => value == 0;
