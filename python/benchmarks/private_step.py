"""CPU time of a DP-SGD step through the program, compared with the same step in Opacus.

Needs `pip install opacus transformers peft` and the program on the path: ``python python/benchmarks/private_step.py``.

Both run on one thread and take turns: after each step through the program, Opacus takes a step on the records that the
program sampled. A step through the program lasts from its first request to the first request of the next step, so it
includes sampling, loading, clipping, noise and the update. The CPU time of both the program and Python is counted.
Prints the median ratio of the times, and its range.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch
from opacus import GradSampleModule
from opacus.grad_sample import GradSampleModuleFastGradientClipping
from opacus.optimizers import DPOptimizer, DPOptimizerFastGradientClipping
from opacus.utils.fast_gradient_clipping_utils import DPLossFastGradientClipping
from step_cost import cnn, lenet
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import starling
from starling.torch import Torch

RECORDS, TOKENS, VOCABULARY = 1000, 64, 3000
CLIP_NORM, NOISE_MULTIPLIER, LR = 1.0, 1.0, 0.01
# Steps that are not timed, because both sides allocate memory in them.
WARM_UP = 1


def cpu_time() -> float:
    """Seconds of CPU time that this process and its running children have used."""
    children = [int(pid) for file in Path("/proc/self/task").glob("*/children") for pid in file.read_text().split()]
    assert children, "expected the program among the children of this process"
    # This is the clock that `clock_getcpuclockid` returns on Linux.
    return time.process_time() + sum(time.clock_gettime(~pid << 3 | 2) for pid in children)


def lora() -> nn.Module:
    """A BERT with the layers of MiniLM-L6, dropout 0.1 and rank-8 adapters: 74,498 trained parameters."""
    from peft import LoraConfig, get_peft_model
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"hidden_size": 384, "intermediate_size": 1536, "num_hidden_layers": 6, "num_attention_heads": 12}
    base = BertForSequenceClassification(BertConfig(vocab_size=VOCABULARY, **sizes))
    return get_peft_model(base, LoraConfig(task_type="SEQ_CLS", r=8, target_modules=["query", "value"]))


def image_scores(model: nn.Module, batch: Any) -> Tensor:
    return model(batch[0])


def text_scores(model: nn.Module, batch: Any) -> Tensor:
    return model(input_ids=batch[0], attention_mask=batch[1]).logits


def images() -> TensorDataset:
    return TensorDataset(torch.randn(RECORDS, 1, 28, 28), torch.randint(10, (RECORDS,)))


def texts() -> TensorDataset:
    ids = torch.randint(VOCABULARY, (RECORDS, TOKENS))
    return TensorDataset(ids, torch.ones_like(ids), torch.randint(2, (RECORDS,)))


class Workload(NamedTuple):
    make: Callable[[], nn.Module]
    scores: Callable[[Any, Any], Tensor]
    data: Callable[[], TensorDataset]
    expected_batch: int
    steps: int

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.cross_entropy(self.scores(model, batch), batch[-1])


class Opacus:
    """The same model in Opacus, in its default mode (per-sample gradients from hooks) or with ghost clipping."""

    def __init__(self, workload: Workload, ghost: bool) -> None:
        self._scores, module = workload.scores, workload.make().train()
        sgd = torch.optim.SGD([p for p in module.parameters() if p.requires_grad], lr=LR)
        self._optimizer = (DPOptimizerFastGradientClipping if ghost else DPOptimizer)(
            sgd, noise_multiplier=NOISE_MULTIPLIER, max_grad_norm=CLIP_NORM, expected_batch_size=workload.expected_batch
        )
        if ghost:
            self._module = GradSampleModuleFastGradientClipping(module, max_grad_norm=CLIP_NORM)
            self._loss = DPLossFastGradientClipping(self._module, self._optimizer, nn.CrossEntropyLoss())
        else:
            self._module, self._loss = GradSampleModule(module), nn.CrossEntropyLoss()

    def step(self, batch: Any) -> None:
        self._optimizer.zero_grad()
        self._loss(self._scores(self._module, batch), batch[-1]).backward()
        self._optimizer.step()


WORKLOADS = {
    "lenet": Workload(lenet, image_scores, images, expected_batch=64, steps=31),
    "cnn": Workload(cnn, image_scores, images, expected_batch=32, steps=21),
    "lora": Workload(lora, text_scores, texts, expected_batch=16, steps=7),
}


class Timed(Torch):
    """Times each private step, and repeats it with Opacus before the next one starts."""

    def __init__(self, workload: Workload, ghost: bool) -> None:
        torch.manual_seed(1)
        self._records = workload.data()
        super().__init__(workload.make(), workload.loss, train=self._records)
        self._opacus = Opacus(workload, ghost)
        # Seconds of each step through the program and in Opacus.
        self.times: list[tuple[float, float]] = []
        self._step_seed: int | None = None
        self._sampled: list[int] = []
        self._started = 0.0

    def batches(self, client: int | None, batches: list[list[int]], seed: int) -> None:
        if seed != self._step_seed:  # All groups of a step have the same seed.
            if self._sampled:
                self.times.append((cpu_time() - self._started, self._opacus_step()))
            self._step_seed, self._sampled, self._started = seed, [], cpu_time()
        self._sampled += batches[0]
        super().batches(client, batches, seed)

    def _opacus_step(self) -> float:
        started = cpu_time()
        self._opacus.step(self._records[torch.tensor(self._sampled)])
        return cpu_time() - started


def measure(workload: Workload, ghost: bool) -> list[tuple[float, float]]:
    model, rate = Timed(workload, ghost), workload.expected_batch / RECORDS
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder, "run.toml")
        run.write_text(
            "name='cost'\nrounds=1\nmodel={kind='external',name='cost'}\ndata.partition.kind='iid'\n"
            f"evaluation.every=0\nlocal={{steps={WARM_UP + workload.steps + 1},lr={LR}}}\n"
            f"[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\ndelta=1e-5\nclip_norm={CLIP_NORM}\n"
            f"noise_multiplier={NOISE_MULTIPLIER}\nsampling={{kind='poisson',rate={rate}}}\n"
        )
        starling.simulate(model, run, clients=1, out=Path(folder, "out"), threads=1, quiet=True)
    return model.times[-workload.steps :]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=list(WORKLOADS), default=list(WORKLOADS))
    parser.add_argument("--ghost", action="store_true", help="compare with the ghost clipping of Opacus")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Full backward hook is firing")  # Opacus's hooks on the first layer.
    for name in arguments.models:
        times = measure(WORKLOADS[name], arguments.ghost)
        ratios = sorted(ours / theirs for ours, theirs in times)
        ours, theirs = (1e3 * statistics.median(column) for column in zip(*times, strict=True))
        print(f"{name:6} Starling {ours:7.1f} ms, Opacus {theirs:7.1f} ms a step:", end=" ")
        print(f"{statistics.median(ratios):.2f} x ({ratios[0]:.2f} to {ratios[-1]:.2f})", flush=True)


if __name__ == "__main__":
    main()
