"""Derive a vector that resembles the stored ones, but is not in the index.

HNSW links each stored vector to its neighbors. A search for one therefore overstates recall, even if the vector
itself does not count as a result.
"""

import math
from collections.abc import Sequence
from statistics import fmean

Vector = Sequence[float]


class Reflector:
    """`sample` are stored vectors. With `ignores_length`, as for the cosine distance, none of them may be zero."""

    def __init__(self, sample: Sequence[Vector], *, ignores_length: bool) -> None:
        self._ignores_length = ignores_length
        self._mean = [fmean(values) for values in zip(*map(self._normalize, sample), strict=True)]

    def reflect(self, stored: Vector, center_of_neighbors: Vector) -> Vector:
        """The result is as far from the mean as `stored`, because searches near the mean are easier."""
        stored = self._normalize(stored)
        reflected = [2 * center - value for center, value in zip(center_of_neighbors, stored, strict=True)]
        distance = math.dist(reflected, self._mean)
        if not distance:
            return reflected
        scale = math.dist(stored, self._mean) / distance
        return [mean + scale * (value - mean) for mean, value in zip(self._mean, reflected, strict=True)]

    def _normalize(self, vector: Vector) -> Vector:
        length = math.hypot(*vector) if self._ignores_length else 1
        return [value / length for value in vector]
