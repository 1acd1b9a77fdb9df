"""The clipped sum of DP-SGD (Abadi et al. 2016, arXiv:1607.00133, algorithm 1, before the noise).

A record's contribution depends only on that record, the weights and its seed. It is defined as the gradient of an
ordinary backward pass on the record alone, starting from the same module state as every other record. `vmap` is an
optimisation, which is used only for the shapes on which it has reproduced that gradient.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from starling.model import Unsupported
from starling.torch.data import map_leaves, seed_generators
from starling.torch.ghost_clipping import NotFactorable, OuterProducts, candidate_weights
from starling.torch.reachable import Reachable, generator_state, reseed
from starling.torch.records import Record, clone_batch, signature
from starling.torch.state import Backup, Snapshot
from starling.torch.vectorized import Divergence, GroupGradients, IndexChecks, Loss, group_gradients

# The maximum total number of gradient elements in one `vmap` group: 256 MB.
AT_ONCE_MAX = 1 << 26
# The same limit on a CPU, where larger groups lose more to page faults and cache misses than they save: 16 MB.
CPU_AT_ONCE_MAX = 1 << 22
# Smaller groups are faster one record at a time.
GROUP_MIN = 4
# The maximum number of failed records whose traceback is logged in one run.
TRACEBACKS_MAX = 3
# Squares are summed in float32 in blocks of this length, and the blocks in float64.
NORM_BLOCK = 128
# Exceeds the relative error of such a norm, which is at most (NORM_BLOCK / 2 + 2) * 2**-24.
NORM_MARGIN = 70 * 2.0**-24


class Clipper:
    """Clips per-record gradients and adds them to `sums`.

    With `by_layer`, the tensors of each layer (whose names are equal up to the last dot) are clipped separately.
    """

    def __init__(self, names: Sequence[str], sums: list[Tensor], norm: float, by_layer: bool) -> None:
        layers = [name.rpartition(".")[0] if by_layer else "" for name in names]
        numbers = {layer: number for number, layer in enumerate(dict.fromkeys(layers))}
        self._layer_of = [numbers[layer] for layer in layers]
        self._layer_index = torch.tensor(self._layer_of, device=sums[0].device)
        self._norm = norm * (1 - NORM_MARGIN) / len(numbers) ** 0.5
        self._sums = sums
        # Number of records that were added.
        self.added = 0

    def clear(self) -> None:
        """Discards everything that was added."""
        for total in self._sums:
            total.zero_()
        self.added = 0

    def add(self, gradients: Sequence[Tensor | OuterProducts], losses: Tensor) -> list[bool]:
        """Adds the records whose loss and gradient are finite, and returns which ones they are."""
        flattened = [_flatten(gradient, total) for gradient, total in zip(gradients, self._sums, strict=True)]
        squares = torch.stack([_squared_norms(rows) for rows, _ in flattened])
        squares = squares.new_zeros(max(self._layer_of) + 1, len(losses)).index_add_(0, self._layer_index, squares)
        is_finite = squares.sum(0).isfinite() & losses.to(squares.device).isfinite()
        added: list[bool] = is_finite.tolist()
        if not all(added):  # A factor of zero would not remove a NaN.
            flattened, squares = [(rows[is_finite], total) for rows, total in flattened], squares[:, is_finite]
        factors = (self._norm / (squares.sqrt() + 1e-12)).clamp(max=1).float().unbind()
        for (rows, total), layer in zip(flattened, self._layer_of, strict=True):
            if isinstance(rows, OuterProducts):
                rows.add_to(total, factors[layer])
            elif len(rows) == 1:
                total.addcmul_(rows.view(total.shape), factors[layer][0])
            elif rows.device.type == "cpu":
                total.add_((factors[layer] @ rows).view(total.shape))
            else:  # A matrix product may round to ten bits there (TF32), which would break the bound.
                total.add_((rows * factors[layer].unsqueeze(1)).sum(0).view(total.shape))
        self.added += sum(added)
        return added


class RecordGradients:
    """Computes the gradients of a module's records in isolation from each other.

    `user_loss` is the function that `loss` wraps. Its state is restored together with that of the module.
    """

    def __init__(self, module: nn.Module, loss: Loss, user_loss: Any) -> None:
        self._module: nn.Module = getattr(module, "_orig_mod", module)
        self._loss, self._user_loss = loss, user_loss
        self._backup: Backup | None = None
        # Indices of the parameters that use ghost clipping, or `None` until the model has been probed.
        self._factored: frozenset[int] | None = None
        # Signatures and branches on which `vmap` has reproduced a backward pass, and signatures on which it has failed.
        self._verified: set[tuple[str, tuple[bool, ...]]] = set()
        self._sequential: set[str] = set()
        # Whether a record has had a usable gradient, which ends the trial. No model is refused after that.
        self.passed_trial = False
        self._tracebacks = 0

    def accumulate(
        self, read: Callable[[], Iterable[Record | Exception]], clipper: Clipper, buffers: list[Tensor]
    ) -> None:
        """Adds the gradients of the records from `read` to `clipper`. A record that fails in any way counts as zero.

        `buffers` are the module's buffers whose values belong to the run's weights.

        Raises:
            Unsupported: If the first usable record shows that records can influence each other.
        """
        self._parameters = [p for p in self._module.parameters() if p.requires_grad]
        self._device = self._parameters[0].device
        found, weights = Reachable([self._module, self._user_loss]), [*self._parameters, *buffers]
        self._generators = found.generators
        backup = self._backup = self._backup or Backup(found, exclude=weights)
        while True:
            self._state = Snapshot(found, include=[*weights, *backup.reset()])
            try:
                self._add_records(read(), clipper)
            except Unsupported:
                if not backup.find_changes():
                    raise
            else:
                if not backup.find_changes():
                    return
            # A record wrote to a frozen or large tensor. A refusal would reveal that record, so the batch is repeated
            # with that tensor restored after every record.
            clipper.clear()

    def close(self) -> None:
        """Frees the copy of the frozen weights."""
        if self._backup is not None:
            self._backup.close()
            self._backup = None

    def _add_records(self, records: Iterable[Record | Exception], clipper: Clipper) -> None:
        groups: dict[str | None, list[Record]] = {}
        for record in records:
            if isinstance(record, Exception):
                self._log_failure(record)
            else:
                groups.setdefault(signature(record.batch), []).append(record)
        for shapes, group in groups.items():
            if shapes is not None and len(group) >= GROUP_MIN:
                self._probe_factors(group[0])
            self._add_in_parts(shapes, group, clipper)

    @property
    def _group_max(self) -> int:
        scalars = min(AT_ONCE_MAX, CPU_AT_ONCE_MAX) if self._device.type == "cpu" else AT_ONCE_MAX
        factored = self._factored or ()
        return max(
            1, scalars // sum(sum(p.shape) if i in factored else p.numel() for i, p in enumerate(self._parameters))
        )

    def _probe_factors(self, record: Record) -> None:
        """Chooses the weights for ghost clipping on one record, because a whole group may not fit in memory."""
        if self._factored is None:
            self._factored = candidate_weights(self._module)
            if self._factored and (self._group_max < GROUP_MIN or isinstance(self._try_vmap([record]), str)):
                self._factored = frozenset()

    def _add_in_parts(self, shapes: str | None, records: list[Record], clipper: Clipper) -> None:
        parts = -(-len(records) // self._group_max)
        for part in range(parts):
            self._add_group(shapes, records[part::parts], clipper)

    def _add_group(self, shapes: str | None, records: list[Record], clipper: Clipper) -> None:
        if shapes is None or shapes in self._sequential or len(records) < GROUP_MIN:
            self._add_sequentially(records, clipper)
            return
        found = self._try_vmap(records) if len(records) <= self._group_max else None
        if found is None:  # Fewer weights use ghost clipping now, so groups may have to be smaller.
            self._add_in_parts(shapes, records, clipper)
        elif isinstance(found, list):
            for outcome in (False, True):
                self._add_group(shapes, [r for r, o in zip(records, found, strict=True) if o == outcome], clipper)
        elif isinstance(found, str):
            # If every record works alone, the model is the cause and another attempt would fail too.
            if self._add_sequentially(records, clipper):
                self._disable_vmap(shapes, found)
        elif self._verify(shapes, records, found):
            added = clipper.add(found.gradients, found.losses)
            self._add_sequentially([r for r, is_added in zip(records, added, strict=True) if not is_added], clipper)
        else:
            self._add_sequentially(records, clipper)

    def _try_vmap(self, records: list[Record]) -> GroupGradients | list[bool] | str | None:
        """Returns the gradients, or the branch of each record if they diverge, or the text of an error.

        Returns `None` after excluding weights from ghost clipping.
        """
        factored = self._factored or frozenset()
        states = [generator_state(generator) for generator in self._generators]
        try:
            found = group_gradients(self._module, self._loss, records, factored)
            if states != [generator_state(generator) for generator in self._generators]:
                return "the model uses its own random generator, which would give all records the same numbers"
            return found
        except NotFactorable as excluded:
            self._factored = factored - excluded.indices
            self._verified.clear()
            return None
        except Divergence as divergence:
            return divergence.outcomes
        except Exception as error:
            return str(error)
        finally:
            self._state.restore()

    def _verify(self, shapes: str, records: list[Record], found: GroupGradients) -> bool:
        """Whether `vmap` can be trusted for these shapes and branches. The first group is compared on one record."""
        if (shapes, found.branches) in self._verified:
            return True
        for position, record in enumerate(records):
            alone = self._backward(record._replace(batch=clone_batch(record.batch)))
            if alone is None or not 0 < _norm(alone.record(0)) < torch.inf:
                continue
            if self._agree(alone.record(0), found.record(position)):
                self._verified.add((shapes, found.branches))
                return True
            self._disable_vmap(shapes, "`vmap` and a plain backward pass give different gradients")
            break
        return False

    def _disable_vmap(self, shapes: str, reason: str) -> None:
        if not self._sequential:
            print(f"records are processed one at a time, which is slower: {reason:.160}", file=sys.stderr)
        self._sequential.add(shapes)

    def _add_sequentially(self, records: list[Record], clipper: Clipper) -> bool:
        """Returns whether no record raised an exception."""
        all_ran = True
        for record in records:
            found = self._backward(record)
            if found is None:
                all_ran = False
            elif not clipper.add(found.gradients, found.losses)[0]:
                self._log_failure(FloatingPointError("the loss or the gradient of a record is not finite"))
        return all_ran

    def _backward(self, record: Record) -> GroupGradients | None:
        """The gradient of one record, or `None` if it raises. The run's first usable record is checked."""
        if self.passed_trial:
            return self._backward_once(record)
        first = self._backward_once(record, keep_batch=True)
        if first is None or not 0 < _norm(first.record(0)) < torch.inf:
            return first
        self._provoke_leaks(record)
        second = self._backward_once(record)
        if second is None or not self._agree(first.record(0), second.record(0)):
            raise Unsupported(
                "the same record gives two different gradients, or fails when it is repeated, so `dp_sgd` cannot bound "
                "a record's influence; keep the state of the model and the loss in attributes of the module, and draw "
                "random numbers from the global generators"
            )
        self.passed_trial = True
        return first

    def _provoke_leaks(self, record: Record) -> None:
        """Does what a real step does between two records, to expose state that the snapshot does not cover."""

        def enlarge(leaf: Any) -> Any:
            return -16 * leaf if isinstance(leaf, Tensor) and leaf.is_floating_point() else leaf

        if self._device.type == "cpu":  # On a GPU, a value out of range can disable the process.
            outlier = record._replace(batch=map_leaves(clone_batch(record.batch), enlarge))
            self._backward_once(outlier, quiet=True)
        if signature(record.batch) is not None:
            self._probe_factors(record)
            if self._group_max >= GROUP_MIN:
                self._try_vmap([record] * GROUP_MIN)

    def _backward_once(self, record: Record, keep_batch: bool = False, quiet: bool = False) -> GroupGradients | None:
        reseed(self._generators, record.seed)
        seed_generators(record.seed)
        try:
            batch = clone_batch(record.batch) if keep_batch else record.batch
            with nullcontext() if self._device.type == "cpu" else IndexChecks():
                loss = self._loss(self._module, batch)
            found = torch.autograd.grad(loss, self._parameters, allow_unused=True, materialize_grads=True)
            return GroupGradients([g.detach().to_dense().unsqueeze(0) for g in found], loss.detach().reshape(1), ())
        except Exception as error:
            if not quiet:
                self._log_failure(error)
            return None
        finally:
            self._state.restore()

    def _agree(self, expected: list[Tensor], found: list[Tensor]) -> bool:
        """Whether two gradients differ by no more than rounding explains."""
        is_precise = self._device.type == "cpu" and all(p.element_size() >= 4 for p in self._parameters)
        difference = _norm([a - b for a, b in zip(expected, found, strict=True)])
        return difference <= (1e-4 if is_precise else 3e-2) * _norm(expected)

    def _log_failure(self, error: Exception) -> None:
        self._tracebacks += 1
        if self._tracebacks <= TRACEBACKS_MAX:
            print("a record counts as a zero gradient, because of this error:", file=sys.stderr)
            traceback.print_exception(error)


def _flatten(gradients: Tensor | OuterProducts, total: Tensor) -> tuple[Tensor | OuterProducts, Tensor]:
    """Returns the gradients as float32 rows, and `total` with its dimensions in the same order.

    Dimensions are ordered as in memory, because the gradient of a linear layer is transposed and a copy is slow.
    """
    if isinstance(gradients, OuterProducts):
        return gradients, total
    if not gradients.is_contiguous():
        strides = gradients.stride()
        order = sorted(range(total.ndim), key=lambda dimension: -strides[dimension + 1])
        gradients, total = gradients.permute(0, *(dimension + 1 for dimension in order)), total.permute(order)
    return gradients.reshape(len(gradients), total.numel()).float(), total


def _squared_norms(rows: Tensor | OuterProducts) -> Tensor:
    """Squared norm of each row in float64, with an error that does not grow with the length of the rows."""
    if isinstance(rows, OuterProducts):
        return rows.squared_norms()
    length = rows.size(1)
    if rows.numel() > 16 * NORM_BLOCK and length > NORM_BLOCK:
        blocks = length // NORM_BLOCK
        whole, rest = rows[:, : blocks * NORM_BLOCK], rows[:, blocks * NORM_BLOCK :]
        rows = torch.cat([torch.linalg.vector_norm(whole.reshape(len(rows), blocks, NORM_BLOCK), dim=2), rest], dim=1)
    return rows.double().square().sum(1)


def _norm(tensors: list[Tensor]) -> float:
    return float(torch.stack([torch.linalg.vector_norm(tensor.double()) for tensor in tensors]).norm())
