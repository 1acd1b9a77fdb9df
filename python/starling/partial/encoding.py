"""Obtains a weighted mean for each part of a model from a round that takes one uniform mean of the whole upload.

An upload has these fields:

* `weights`, `required`, `updated` and `skipped` are equal at all sites, so the mean preserves them.
* `present` is 1 at the site's own index, so the mean shows which sites the round included.
* `digits` holds integers modulo 2^45: the site's change times its number of examples, and for each part that number
  and a linear checksum. Each integer is split into digits so small that their exact sum can be recovered from a
  float32 mean.

The mean of a round therefore holds the previous weights and the sums that update them. `decode` applies the sums.

Secure aggregation hides an upload among all uploads of a round, but the sites that do not train a part add only zeros
to it. The sites of a part therefore add a second mask, which cancels only in the sum of all `required` sites. The
masked integers of any smaller set of these sites are uniformly random.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from starling.model import Failure

DIGITS, DIGIT_BITS = 3, 15
BASE, MODULUS = 1 << DIGIT_BITS, 1 << (DIGITS * DIGIT_BITS)
# The fixed-point scale of a change that has been multiplied by a number of examples.
SCALE = 1 << 16
# A bound on the float32 rounding of a mean of values that span at most 1: the subtraction, the mean and the addition.
ROUNDING = 2.0**-23
# With this many sites, `ROUNDING` moves the sum of a digit by at most a quarter.
MAX_SITES = 64
NOT_A_PLAIN_MEAN = (
    "the model is not the plain mean of the sites' uploads, so its parts cannot be recovered; `Parts.settings` names "
    "the setting at fault, such as `algorithm.server_lr`, `[combiner]`, `[compression]`, `[download]` or `[async]`"
)


class Part(NamedTuple):
    """A part's name, its positions in the flat weight vector, and the indices of the sites that train it."""

    name: str
    positions: Tensor
    sites: tuple[int, ...]


@dataclass(frozen=True)
class GlobalState:
    """The decoded result of a round."""

    weights: Tensor
    # The indices of the sites that the round included. It is empty before the first round.
    present: frozenset[int]
    # For each part, the number of rounds so far that changed it, and the number that did not.
    updated: list[int]
    skipped: list[int]


class _Fields(NamedTuple):
    weights: Tensor
    present: Tensor
    required: Tensor
    updated: Tensor
    skipped: Tensor
    digits: Tensor


class PartEncoding:
    """The layout of the uploads for one model and one assignment of its parts to sites."""

    def __init__(self, parts: Sequence[Part], sites: int) -> None:
        self.parts, self._sites = list(parts), sites
        self._size = sum(len(part.positions) for part in parts)
        count = len(parts)
        self._lengths = [self._size, sites, count * sites, count, count, DIGITS * (self._size + 2 * count)]
        self.length = sum(self._lengths)
        self._factors = _random_words(b"checksum", max(len(part.positions) for part in parts) + 1) % BASE | 1

    def initial(self, weights: Tensor) -> Tensor:
        """Returns the vector that decodes to `weights`, before any round."""
        return torch.cat([weights, torch.zeros(self.length - self._size)])

    def masking_groups(self, state: GlobalState, min_sites: int) -> dict[int, tuple[int, ...]]:
        """Returns the sites whose masks must cancel in the next round, for each part that some site does not train.

        They are the part's sites from the last round, so that a lost site costs the part only one round. Whatever a
        coordinator claims about that round, a group has at least `min_sites` members or all sites of the part.
        """
        groups = {}
        for number, part in enumerate(self.parts):
            if len(part.sites) < self._sites:
                recent = tuple(site for site in part.sites if site in state.present)
                groups[number] = recent if len(recent) >= min_sites else part.sites
        return groups

    def encode(
        self,
        state: GlobalState,
        trained: Tensor,
        site: int,
        examples: int,
        groups: Mapping[int, Sequence[int]],
        key: bytes,
    ) -> Tensor:
        """Returns a site's upload. `key` must be secret from the coordinator, and differ in each round."""
        upload = torch.zeros(self.length)
        fields = self._fields(upload)
        fields.weights.copy_(state.weights)
        fields.present[site] = 1
        fields.updated.copy_(torch.tensor(state.updated))
        fields.skipped.copy_(torch.tensor(state.skipped))
        change = (trained.double() - state.weights.double()) * (examples * SCALE)
        limit = MODULUS // (2 * self._sites) - 1
        words = torch.zeros(fields.digits.shape[1], dtype=torch.int64)
        for number, part in enumerate(self.parts):
            group = groups.get(number, ())
            fields.required[number, list(group)] = 1
            if site not in (group or part.sites):
                continue
            if not (change[part.positions].abs() <= limit).all():
                raise Failure(
                    f"the update of `{part.name}` is not finite or too large to encode; check the data for missing "
                    "values, and try a smaller learning rate or standardised inputs. Its change times the site's "
                    f"examples can be up to {limit // SCALE}"
                )
            own = torch.cat([change[part.positions].round().long(), torch.tensor([examples])])
            own = torch.cat([own, self._checksum(own)[None]])
            if group:
                successor = group[(group.index(site) + 1) % len(group)]
                own += _mask(key, part.name, group, site, len(own)) - _mask(key, part.name, group, successor, len(own))
            words[self._word_positions(number)] = own % MODULUS
        # The digits are signed. Otherwise the sum of the top digits would count the sites whose change is negative.
        for place in range(DIGITS):
            digit = (words + BASE // 2) % BASE - BASE // 2
            fields.digits[place], words = digit / BASE, (words - digit) >> DIGIT_BITS
        return upload

    def decode(self, mean: Tensor) -> GlobalState:
        """Applies the sums in the mean of a round. Raises `Failure` unless it is the uniform mean of valid uploads."""
        fields = self._fields(mean)
        present = frozenset((fields.present > 0.5 / self._sites).nonzero().flatten().tolist())
        shares = fields.present[sorted(present)]
        if present and abs(float(fields.present.sum()) - 1) < 1e-4 and shares.max() - shares.min() > 2 * ROUNDING:
            raise Failure(
                'the sites\' uploads had unequal weights; set `algorithm.weighting = "uniform"` as `Parts.settings` '
                "does, because each site weights its own parts by its number of examples",
                "model",
            )
        count = max(len(present), 1)
        is_included = _integers(fields.present, count)
        required, sums = _integers(fields.required, 1), _integers(fields.digits, count * BASE)
        updated, skipped = _integers(fields.updated, 1).tolist(), _integers(fields.skipped, 1).tolist()
        if is_included.tolist() != [int(site in present) for site in range(self._sites)]:
            raise Failure(NOT_A_PLAIN_MEAN, "model")
        if not present:
            if mean[self._size : self.length].any():
                raise Failure(NOT_A_PLAIN_MEAN, "model")
            return GlobalState(fields.weights.clone(), present, updated, skipped)
        words = torch.stack([sums[place] << (place * DIGIT_BITS) for place in range(DIGITS)]).sum(0)
        words = (words + MODULUS // 2) % MODULUS - MODULUS // 2
        weights = fields.weights.double()
        for number, part in enumerate(self.parts):
            if (required[number] > is_included).any() or present.isdisjoint(part.sites):
                skipped[number] += 1
                continue
            totals = words[self._word_positions(number)]
            if totals[-1] % MODULUS != self._checksum(totals[:-1]) or totals[-2] <= 0:
                masks = f"the masks of `{part.name}` do not cancel; give every site the same `secret`. Otherwise, "
                raise Failure(masks + NOT_A_PLAIN_MEAN if required[number].any() else NOT_A_PLAIN_MEAN, "model")
            weights[part.positions] += totals[:-2].double() / (int(totals[-2]) * SCALE)
            updated[number] += 1
        return GlobalState(weights.float(), present, updated, skipped)

    def _checksum(self, words: Tensor) -> Tensor:
        """Detects dropped or rounded digits. The sum may wrap around, which keeps its remainder."""
        return (words * self._factors[: len(words)]).sum() % MODULUS

    def _fields(self, vector: Tensor) -> _Fields:
        fields = _Fields(*torch.split(vector[: self.length], self._lengths))
        return fields._replace(required=fields.required.view(-1, self._sites), digits=fields.digits.view(DIGITS, -1))

    def _word_positions(self, number: int) -> Tensor:
        """Returns the positions of a part's changes, followed by those of its example count and its checksum."""
        return torch.cat([self.parts[number].positions, self._size + 2 * number + torch.arange(2)])


def _integers(means: Tensor, factor: int) -> Tensor:
    scaled = means.double() * factor
    if not ((scaled - scaled.round()).abs() <= factor * ROUNDING).all():
        raise Failure(NOT_A_PLAIN_MEAN, "model")
    return scaled.round().long()


def _mask(key: bytes, part: str, group: Sequence[int], site: int, length: int) -> Tensor:
    return _random_words(key + json.dumps([part, list(group), site]).encode(), length)


def _random_words(seed: bytes, length: int) -> Tensor:
    stream = hashlib.shake_256(seed).digest(8 * length)
    return torch.frombuffer(bytearray(stream), dtype=torch.int64) & (MODULUS - 1)
