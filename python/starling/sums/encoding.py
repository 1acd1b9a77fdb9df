"""Carries exact sums in a model's float32 vector, which the coordinator only averages.

Each number is split into integer digits. With n sites, a site writes n times each digit, so the uniform mean is the sum
of the digits. They are small enough that float32, the fixed-point sum and the masks all keep them exact. The bits of
the public state are carried in the same way: the first site writes them, and the others write zeros.

Any other treatment of the updates, such as noise, compression, other weights or a missing site, changes the sites'
signatures or the checksum. The reader then refuses the vector.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from starling.model import Tensor
from starling.sums.computation import Array, ComputationError

Vector = NDArray[np.float32]
Digits = NDArray[np.int64]
# Digits times the number of sites have at most this magnitude, so the difference of two is exact in float32.
DIGIT_SUM_BITS = 22
# The value of a digit of 1 in the vector. An update's elements then stay within 64, below the default `secure.range`.
UNIT = 2.0**-17
# A sum has this many binary places, and its magnitude is below 2 ** (PLACES - 1).
PLACES = 80
# The number of signature digits, and of checksum digits.
CHECKS = 3
MAX_SITES = 4096
INEXACT = (
    "the round's result is not the exact sum over all sites; a computation needs every site in every round, "
    '`fedavg` with `weighting = "uniform"`, and no compression, noise, robust combiner, 32-bit masks or peers'
)


class Encoding:
    """The layout of the vector: the run's options, which never change, then the checks, the state and the sums."""

    def __init__(self, options: Mapping[str, Any], state_size: int, sums_size: int) -> None:
        self._sites: Sequence[str] = options["sites"]
        if not 1 <= len(self._sites) <= MAX_SITES or len(set(self._sites)) != len(self._sites):
            raise ComputationError(f"the sites are {list(self._sites)}; expected 1 to {MAX_SITES} different names")
        text = json.dumps(options, sort_keys=True).encode()
        # The options make a model file readable without its run file.
        self._header = np.frombuffer(text, np.uint8).astype(np.float32) / 256
        self._bits = DIGIT_SUM_BITS - (len(self._sites) - 1).bit_length()
        self._shifts = np.arange(0, 64, self._bits, dtype=np.uint64)
        # The digits of a sum are signed, which gives each one more bit.
        self._units = [2.0**place for place in reversed(range(-PLACES, PLACES, self._bits + 1))]
        self._state_digits = state_size * len(self._shifts)
        self._digits = self._state_digits + sums_size * len(self._units)
        self._signatures = np.array([self._hashed(text + name.encode(), CHECKS, self._bits) for name in self._sites])
        self._factors = self._hashed(b"checksum", CHECKS * self._digits, 8).reshape(CHECKS, -1) | 1

    @property
    def tensors(self) -> list[Tensor]:
        return [Tensor("options", (len(self._header),)), Tensor("sums", (2 * CHECKS + self._digits,))]

    def initial(self) -> Vector:
        """Returns the vector before the first round."""
        return np.concatenate([self._header, np.zeros(2 * CHECKS + self._digits, np.float32)])

    def encode(self, site: int, state: Array, sums: Array) -> Vector:
        """Returns a site's vector. The sums must be within the range."""
        state_digits = (state.view(np.uint64)[:, None] >> self._shifts) & np.uint64(2**self._bits - 1)
        parts, rest = [state_digits.astype(np.int64).ravel() * (site == 0)], sums
        for unit in self._units:
            digit = np.rint(rest / unit)
            rest = rest - digit * unit
            parts.append(digit.astype(np.int64))
        digits = np.concatenate(parts)
        body = np.concatenate([self._signatures[site], self._checksum(digits), digits]) * (len(self._sites) * UNIT)
        return np.concatenate([self._header, body.astype(np.float32)])

    def decode(self, vector: Vector) -> tuple[Array, Array] | None:
        """Returns the state and the totals in the mean of the sites' vectors, or `None` for the initial vector."""
        if np.array_equal(vector, self.initial()):
            return None
        body = vector[len(self._header) :].astype(np.float64) / UNIT
        if not np.array_equal(body[:CHECKS], self._signatures.sum(axis=0)):
            raise ComputationError(self._missing_site(body[:CHECKS]) or INEXACT)
        if not (np.abs(body) <= 2**DIGIT_SUM_BITS).all() or not np.array_equal(body, np.rint(body)):
            raise ComputationError(INEXACT)
        checksum, digits = np.split(body[CHECKS:].astype(np.int64), [CHECKS])
        if not np.array_equal(checksum % 2**self._bits, self._checksum(digits)):
            raise ComputationError(INEXACT)
        state_digits = digits[: self._state_digits].astype(np.uint64).reshape(-1, len(self._shifts))
        state = np.bitwise_or.reduce(state_digits << self._shifts, axis=1).view(np.float64)
        places = digits[self._state_digits :].reshape(len(self._units), -1)
        totals = np.zeros(places.shape[1])
        for unit, digit in zip(self._units, places, strict=True):  # Large places cancel before small ones are added.
            totals += unit * digit
        return state, totals

    def _checksum(self, digits: Digits) -> Digits:
        checksum: Digits = self._factors @ digits % 2**self._bits
        return checksum

    def _missing_site(self, found: Array) -> str | None:
        count, total = len(self._sites), self._signatures.sum(axis=0)
        for name, signature in zip(self._sites, self._signatures, strict=True):
            if count > 1 and np.allclose(found, (total - signature) * count / (count - 1), rtol=0, atol=1):
                return f"the round's sum lacks the site `{name}`; set `cohort.min_updates` to {count}"
        return None

    @staticmethod
    def _hashed(seed: bytes, count: int, bits: int) -> Digits:
        """Returns pseudo-random numbers that do not depend on the version of NumPy."""
        words = np.frombuffer(hashlib.shake_128(seed).digest(4 * count), "<u4")
        return words.astype(np.int64) % (1 << bits)


def is_in_range(values: Array) -> bool:
    """Returns whether all values are finite and small enough to be encoded."""
    return bool((np.abs(values) < math.ldexp(1, PLACES - 1)).all())


def read_options(header: Vector) -> dict[str, Any]:
    """Parses the tensor `options` of a model file."""
    try:
        return dict(json.loads(np.rint(header * 256).astype(np.uint8).tobytes()))
    except (ValueError, TypeError):
        raise ComputationError(INEXACT) from None
