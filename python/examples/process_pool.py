"""Render the Mandelbrot set into one shared array from a pool of processes.

The workers receive only a reference to the array, not its contents.
"""

from concurrent.futures import ProcessPoolExecutor
from functools import partial

import mcomp
import numpy as np

SIZE = 400
BAND = 50
STEPS = 50


def render(image: mcomp.Array, top: int) -> None:
    """For each point in a band of rows, count the iterations during which it stays bounded."""
    c = np.linspace(-2, 1, SIZE) + 1j * np.linspace(-1.5, 1.5, SIZE)[top : top + BAND, None]
    z = np.zeros_like(c)
    with image.map() as pixels:
        for _ in range(STEPS):
            is_small = abs(z) <= 2
            z[is_small] = z[is_small] ** 2 + c[is_small]
            pixels[top : top + BAND] += is_small


if __name__ == "__main__":
    with mcomp.scratch(), ProcessPoolExecutor(4) as pool:
        image = mcomp.create("image", (SIZE, SIZE), "u1")
        list(pool.map(partial(render, image), range(0, SIZE, BAND)))
        print(f"area: {9 * (image[...] == STEPS).mean():.1f}")
