"""`Parts`: which site trains which submodule, the run settings that allow it, and the loading of the result."""

from __future__ import annotations

import hashlib
import json
import os
import warnings
from collections.abc import Mapping, Sequence
from itertools import permutations
from pathlib import Path
from typing import Any

import torch
from torch import nn

from starling.model import Failure
from starling.partial.encoding import MAX_SITES, Part, PartEncoding
from starling.settings import flatten_keys
from starling.torch.safetensors import decode
from starling.torch.weights import Weights, plain_name

# The name of the part that holds all tensors outside the listed submodules. Every site trains it.
SHARED = "(shared)"
# The name of the run's only tensor, and of the fingerprint of its layout.
ENCODED, LAYOUT = "encoded_parts", "assignment of parts"

_CHANGES_THE_MEAN = "it changes the mean, from which the sum of each part is recovered"
_READS_UPDATES = "it treats an upload as a change of weights, but an upload holds encoded sums"
_OWN_OPTIMISER = "configure the local steps through `optimizer`, which changes only the parts that a site trains"
# Each refused key or section, under all of its names, with the reason.
REFUSED = {
    "async": "the sums of different rounds cannot be mixed",
    "attack": _READS_UPDATES,
    "average": _READS_UPDATES,
    "cohort.sampler": "it can weight or repeat sites",
    "combiner": _CHANGES_THE_MEAN,
    "compression": _CHANGES_THE_MEAN,
    "download": _CHANGES_THE_MEAN,
    "history": _READS_UPDATES,
    "local.clip": _OWN_OPTIMISER,
    "local.optimizer": _OWN_OPTIMISER,
    "local.weight_decay": _OWN_OPTIMISER,
    **dict.fromkeys(("personal", "personalisation"), "every part is shared among its sites"),
    "privacy": "clipping and noise destroy the encoded sums",
    "secure.range": "32-bit masks round the encoded sums",
    "topology": "peers do not compute a common mean",
    **dict.fromkeys(("update_validation.max_norm", "vetting.max_norm"), _READS_UPDATES),
}
REFUSED_UNDER_MASKS = dict.fromkeys(
    ("cohort.fraction", "cohort.size", "evaluation.fine_tuning_epochs", "evaluation.tuned"),
    "under `[secure]`, a part is updated only if all of its sites are in the sum",
)
REQUIRED = {
    "mode": "federated",
    "algorithm.kind": "fedavg",
    "algorithm.server_lr": 1,
    "algorithm.weighting": "uniform",
    "secure.bits": 64,
}


class Parts:
    """Lists the submodules that each site trains. All sites and the submitter of a run use the same list.

    Every site also trains the tensors that are in none of the listed submodules.

    Args:
        sites: For each worker's name, the names of its submodules, as in `module.named_modules()`. Simulated clients
            take the sites in this order.
        min_sites: Under `[secure]`, the fewest sites in the sum of a part that not every site trains.

    Raises:
        ValueError: If there are no sites or more than 64, one part contains another, or `min_sites` is below 2.

    Example:
        >>> from starling.partial import Parts
        >>> parts = Parts({"north": ["image"], "south": ["image", "text"]})
        >>> parts.settings({"rounds": 10})["algorithm"]
        {'kind': 'fedavg', 'weighting': 'uniform'}
    """

    def __init__(self, sites: Mapping[str, Sequence[str]], *, min_sites: int = 3) -> None:
        if not 0 < len(sites) <= MAX_SITES:
            raise ValueError(f"`sites` has {len(sites)} entries; expected 1 to {MAX_SITES}")
        if min_sites < 2:
            raise ValueError(f"`min_sites` is {min_sites}; expected at least 2, because a sum of one hides nothing")
        for site, names in sites.items():
            if isinstance(names, str):
                raise ValueError(f"the parts of `{site}` are the string {names!r}; expected a list, such as {[names]}")
        self._sites, self._min_sites = list(sites), min_sites
        self._trainers = {
            name: tuple(index for index, own in enumerate(sites.values()) if name in own)
            for name in sorted({name for own in sites.values() for name in own})
        }
        for outer, inner in permutations(self._trainers, 2):
            if inner.startswith(f"{outer}."):
                raise ValueError(f"the part `{outer}` contains the part `{inner}`; list submodules that do not overlap")

    def settings(self, run: Mapping[str, Any]) -> dict[str, Any]:
        """Checks the settings of a run, and adds those that averaging by part needs.

        Args:
            run: A dictionary with the structure of a run file.

        Returns:
            The settings to simulate or submit. The run waits for all sites, unless it sets `cohort.min_workers`.

        Raises:
            ValueError: If a setting would make the averages wrong, or a part has too few sites for `[secure]`.
        """
        keys = {key: value for key, value in flatten_keys(run).items() if value is not None}
        keys |= {key: value for key, value in run.items() if value is not None}
        is_masked = "secure" in keys
        for name, reason in (REFUSED | (REFUSED_UNDER_MASKS if is_masked else {})).items():
            if any(f"{key.removeprefix('sweep.')}.".startswith(f"{name}.") for key in keys):
                raise ValueError(f"`{name}` cannot be used when parts are averaged separately: {reason}; leave it out")
        for name, expected in REQUIRED.items():
            for value in [keys.get(name, expected), *keys.get(f"sweep.{name}", [])]:
                if value != expected:
                    raise ValueError(
                        f"`{name}` is {value!r}, but the sum of each part is recovered from the plain mean of the "
                        f"uploads; set it to {expected!r} or leave it out"
                    )
        if is_masked and (problem := self._masking_problem()):
            raise ValueError(problem)
        return {
            **run,
            "algorithm": {**(run.get("algorithm") or {}), "kind": "fedavg", "weighting": "uniform"},
            "cohort": {"min_workers": len(self._sites), **(run.get("cohort") or {})},
        }

    def load(self, module: nn.Module, file: str | os.PathLike[str]) -> dict[str, int]:
        """Loads the model of a run into a module, in place. Warns about each part that some rounds did not update.

        Args:
            module: A module of the architecture that was trained.
            file: The `model.safetensors` of a simulation, or the file from `starling run export`.

        Returns:
            The number of rounds that updated each part. The tensors outside all parts count as `"(shared)"`.

        Raises:
            ValueError: If the file belongs to another model or other parts, or a setting made its averages wrong.
            OSError: If the file cannot be read.
        """
        encoding, weights = self._encoding(module), Weights(module)
        try:
            tensors, metadata = decode(bytearray(Path(file).read_bytes()))
            recorded = dict(json.loads(metadata.get("frozen", "[]")))
            if ENCODED not in tensors or recorded.get(LAYOUT) != self._fingerprint(weights):
                raise ValueError("it is not from a `Partwise` run with this module and these `Parts`; use the run's")
            for name, fingerprint in weights.fingerprints():
                if recorded.get(name) != fingerprint:
                    raise ValueError(f"the frozen tensor `{name}` differs from the run's; load the same base model")
            state = encoding.decode(tensors[ENCODED])
        except (Failure, ValueError) as error:
            raise ValueError(f"{os.fspath(file)}: {error}") from error
        values = torch.split(state.weights, [tensor.numel() for tensor in weights.federated])
        with torch.no_grad():
            for tensor, value in zip(weights.federated, values, strict=True):
                tensor.copy_(value.view(tensor.shape))
        for part, updated, skipped in zip(encoding.parts, state.updated, state.skipped, strict=True):
            if skipped:
                text = f"`{part.name}` was updated in {updated} of {updated + skipped} rounds"
                warnings.warn(f"{text}, because sites that train it were missing from the others", stacklevel=2)
        return {part.name: updated for part, updated in zip(encoding.parts, state.updated, strict=True)}

    def _masking_problem(self) -> str | None:
        for name, sites in self._trainers.items():
            if len(sites) < min(self._min_sites, len(self._sites)):
                return (
                    f"`{name}` is trained only by {', '.join(self._sites[site] for site in sites)}, so masks cannot "
                    f"hide an update of it among {self._min_sites} sites; add sites that train it, or freeze it"
                )
        return None

    def _part_of(self, tensor: str) -> str:
        return next((name for name in self._trainers if f"{tensor}.".startswith(f"{name}.")), SHARED)

    def _encoding(self, module: nn.Module) -> PartEncoding:
        weights = Weights(module)
        first_names: dict[int, str] = {}
        for name, parameter in module.named_parameters(remove_duplicate=False):
            first = first_names.setdefault(id(parameter), plain_name(name))
            if parameter.requires_grad and self._part_of(first) != self._part_of(plain_name(name)):
                raise ValueError(f"`{first}` and `{name}` are tied but in different parts; put them in the same part")
        if empty := self._trainers.keys() - set(map(self._part_of, weights.names)):
            known = ", ".join(name for name, _ in module.named_children()) or "none"
            raise ValueError(f"the part `{min(empty)}` matches no trainable parameter; the submodules are: {known}")
        positions: dict[str, list[torch.Tensor]] = {}
        at = 0
        for tensor, value in zip(weights.tensors(), weights.federated, strict=True):
            positions.setdefault(self._part_of(tensor.name), []).append(torch.arange(at, at + value.numel()))
            at += value.numel()
        everyone = tuple(range(len(self._sites)))
        parts = [Part(name, torch.cat(spans), self._trainers.get(name, everyone)) for name, spans in positions.items()]
        return PartEncoding(parts, len(self._sites))

    def _fingerprint(self, weights: Weights) -> str:
        layout = [self._sites, self._trainers, self._min_sites, weights.tensors()]
        return hashlib.sha256(json.dumps(layout).encode()).hexdigest()
