"""One record changes the clipped sum of DP-SGD by no more than the accountant assumes."""

import os
import queue
import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate

from models import loss
from standin import Binary
from starling import Model, Tensor
from starling.torch import Torch, clipping, ghost_clipping

# Small enough to clip every gradient, so that each record contributes exactly this much.
CLIP = 1e-3
RECORDS = 16


@pytest.fixture(autouse=True, params=["full gradients", "ghost clipping"])
def clipping_method(request, monkeypatch):
    """The layers of these models are otherwise too small for ghost clipping."""
    if request.param == "ghost clipping":
        monkeypatch.setattr(ghost_clipping, "FACTORED_MIN", 0)


class Private:
    """A model in a private run. Calling it returns the clipped sum of some records, in units of the clip norm."""

    def __init__(self, make, loss, data, **keywords):
        self.binary = Binary.over(Torch(lambda options: make(), loss, data, data, **keywords)).open()
        self.binary.ask("begin_private")

    def __call__(self, records, seed=1, norm=CLIP):
        self.binary.announce(list(records), seed=seed)
        self.binary.ask("clipped_gradient", batch=0, norm=norm)
        return self.binary.gradient[: self.binary.trained] / norm

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.binary.close()


def rows():
    """The last record is an outlier."""
    draw = torch.Generator().manual_seed(1)
    return [(torch.randn(6, generator=draw) * (300 if i == RECORDS - 1 else 1), i % 3) for i in range(RECORDS)]


def texts():
    """Most texts have the same length, so that some are grouped and some are not. The last one is the longest."""
    draw = torch.Generator().manual_seed(1)
    lengths = [5] * (RECORDS - 3) + [3, 7, 20]
    return [(torch.randint(1, 30, (length,), generator=draw), i % 3) for i, length in enumerate(lengths)]


def pad(batch_first):
    return lambda batch: (pad_sequence([x for x, _ in batch], batch_first), torch.tensor([y for _, y in batch]))


def mlp(*middle):
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), *middle, nn.Linear(16, 3))


class Bag(nn.Module):
    def __init__(self, **embedding):
        super().__init__()
        self.words, self.out = nn.Embedding(30, 8, **embedding), nn.Linear(8, 3)

    def forward(self, x):
        return self.out(self.words(x).mean(1) + self.words.weight.mean(0))


class TimeMajor(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.layer, self.out = nn.Embedding(30, 8), nn.TransformerEncoderLayer(8, 2, 8), nn.Linear(8, 3)

    def forward(self, x):
        return self.out(self.layer(self.words(x)).mean(0))


class Augmented:
    def __len__(self):
        return RECORDS

    def __getitem__(self, i):
        x, y = rows()[i]
        return x + torch.randn(6) + float(np.random.normal()) + random.random(), y


def mixup(batch):
    x, y = default_collate(batch)
    share, other = float(np.random.beta(1, 1)), torch.randperm(len(y))
    y = F.one_hot(y, 3).float()
    return share * x + (1 - share) * x[other], share * y + (1 - share) * y[other]


def jittered_loss(model, batch):
    return loss(model, (batch[0] + random.random() + np.random.normal(), batch[1]))


class Centred(nn.Linear):
    """Subtracts a running mean, which it updates in one of several ways."""

    def __init__(self, update):
        super().__init__(6, 3)
        self.update, self.history, self.last = update, [], torch.zeros(6)
        self.register_buffer("mean", torch.zeros(6), persistent=update == "persistent")

    def forward(self, x):
        seen = x.detach().mean(0) / 10
        if self.update == "assigned":
            self.mean = self.mean + seen
        elif self.update == "data":
            self.mean.data.add_(seen)
        elif self.update == "attribute":
            self.last.add_(seen)
        elif self.update == "list":
            self.history.append(seen)
        else:
            self.mean.add_(seen)
        return super().forward(x - self.mean - self.last - sum(self.history))


class Branching(nn.Linear):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -2 * x)


class Checkpointed(nn.Sequential):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=False)


def lora():
    from peft import LoraConfig, get_peft_model
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    base = BertForSequenceClassification(BertConfig(vocab_size=30, num_labels=3, initializer_range=0.5, **sizes))
    adapters = {"r": 2, "lora_dropout": 0.1, "init_lora_weights": False, "target_modules": ["query", "value"]}
    return get_peft_model(base, LoraConfig(task_type="SEQ_CLS", **adapters))


def tokens(batch):
    ids, labels = pad(True)(batch)
    return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": labels}


# Module, loss, data, keywords, and whether the sum depends on the seed.
CASES = {
    "padding": (Bag, loss, texts(), {"collate_fn": pad(True)}, False),
    "time-major": (TimeMajor, loss, texts(), {"collate_fn": pad(False)}, True),
    "dropout": (lambda: mlp(nn.Dropout(), nn.Dropout(0.2)), loss, rows(), {}, True),
    "checkpointed dropout": (lambda: Checkpointed(*mlp(nn.Dropout())), loss, rows(), {}, True),
    "augmentation": (mlp, loss, Augmented(), {}, True),
    "random loss": (mlp, jittered_loss, rows(), {}, True),
    "mixup": (mlp, loss, rows(), {"collate_fn": mixup}, False),
    "branches": (lambda: Branching(6, 3), lambda m, b: m(b[0]).square().mean(), rows(), {}, False),
    "renormalised embedding": (lambda: Bag(max_norm=0.5), loss, texts(), {"collate_fn": pad(True)}, False),
    "lora": (lora, lambda model, batch: model(**batch).loss, texts(), {"collate_fn": tokens}, True),
    **{
        f"buffer, {update}": (lambda u=update: Centred(u), lambda m, b: m(b[0]).square().mean(), rows(), {}, False)
        for update in ("in place", "persistent", "assigned", "data", "attribute", "list")
    },
}
VECTORIZED = {"padding", "dropout", "augmentation", "mixup", "branches", "lora"}


@pytest.mark.parametrize("case", CASES)
def test_one_record_moves_the_sum_by_at_most_the_clip_norm(case, capsys):
    make, loss, data, keywords, is_random = CASES[case]
    with Private(make, loss, data, **keywords) as total:
        for seed in range(3):
            draw = random.Random(seed)
            *records, other = draw.sample(range(RECORDS - 1), 12)
            at, outlier = draw.randrange(len(records)), RECORDS - 1
            base = total(records, seed)
            for added in (other, outlier):
                assert (total([*records[:at], added, *records[at:]], seed) - base).norm() <= 1.001
                assert (total([*records[:at], added, *records[at + 1 :]], seed) - base).norm() <= 2.001
            removed = total(records[:at] + records[at + 1 :], seed)
            assert (removed - base).norm() == pytest.approx(1, abs=1e-3), "the record contributes"
            assert torch.equal(total(records, seed), base), "equal inputs give equal sums"
        assert (sum(total([record], seed) for record in records) - base).norm() < 1e-3
        assert ((total(records, seed + 100) - base).norm() > 1e-2) == is_random
    if case in VECTORIZED:
        assert "one at a time" not in capsys.readouterr().err


def test_records_and_their_data_and_model_draw_different_numbers():
    drawn = queue.SimpleQueue()  # A list would be restored after each record.

    class Noise:
        def __len__(self):
            return 2

        def __getitem__(self, i):
            return torch.rand(6)

    def noting(model, batch):
        drawn.put((batch[0, 0].item(), torch.rand(6)[0].item()))
        return model(batch).sum()

    with Private(mlp, noting, Noise()) as total:
        total([0])  # The trial.
        while not drawn.empty():
            drawn.get()
        total([0, 1])
    assert len({*drawn.get(), *drawn.get()}) == 4


def test_a_public_seed_is_mixed_with_a_secret(monkeypatch):
    binary = Binary.over(Torch(mlp(nn.Dropout()), loss, rows())).open()
    sums = []
    for secret in (b"one", b"one", b"two"):
        monkeypatch.setattr("starling.torch.torch_model.PROCESS_SECRET", secret)
        binary.announce([0, 1, 2])
        binary.ask("clipped_gradient", batch=0, norm=CLIP)
        sums.append(binary.gradient.clone())
    binary.close()
    assert torch.equal(sums[0], sums[1]) and not torch.equal(sums[0], sums[2])


def test_evaluations_and_plain_steps_leave_no_trace_in_private_steps():
    with Private(lambda: Centred("in place"), loss, rows()) as total:
        before = total(range(4))
        total.binary.ask("evaluate", split="held_out")
        total.binary.ask("gradient", batch=0)
        assert torch.equal(total(range(4)), before)


class Tempered(nn.Linear):
    def __init__(self):
        super().__init__(6, 3)
        self.log_temperature = nn.Parameter(torch.tensor(-0.3))

    def forward(self, x):
        return super().forward(x) / self.log_temperature.exp()


@pytest.mark.parametrize("penalty", ["none", "argument", "parameters", "closure", "captured tensor"])
def test_scalar_parameters_and_penalties_get_the_gradients_of_autograd(penalty):
    torch.manual_seed(0)
    net, data = Tempered(), rows()[:8]
    weight = net.weight
    penalties = {
        "none": lambda model: 0,
        "argument": lambda model: model.weight.square().sum(),
        "parameters": lambda model: sum(p.square().sum() for p in model.parameters()),
        "closure": lambda model: net.weight.square().sum(),
        "captured tensor": lambda model: weight.square().sum(),
    }

    def penalised(model, batch):
        return loss(model, batch) + penalties[penalty](model)

    expected = 0
    for record in data:
        gradients = torch.autograd.grad(penalised(net, default_collate([record])), list(net.parameters()))
        flat = torch.cat([gradient.flatten() for gradient in gradients])
        expected += flat / max(2, flat.norm())
    with Private(lambda: net, penalised, data) as total:
        torch.testing.assert_close(total(range(8), norm=2), expected, atol=1e-4, rtol=0)


def test_class_weights_cancel_unless_the_loss_divides_by_the_batch_size():
    weights = torch.tensor([1.0, 5.0, 0.5])

    def cancelling(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1], weight=weights)

    def remedy(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1], weight=weights, reduction="none").mean()

    found = []
    for used_loss in (loss, cancelling, remedy):
        with Private(mlp, used_loss, rows()) as total:
            found.append(100 * total([1, 4, 7, 10], norm=100))  # All of class 1, and none is clipped.
    torch.testing.assert_close(found[1], found[0], atol=1e-4, rtol=0)
    torch.testing.assert_close(found[2], 5 * found[0], atol=1e-4, rtol=0)


class Faulty:
    """Rows of which the third is replaced."""

    def __init__(self, fault):
        self.fault, self.rows = fault, rows()

    def __len__(self):
        return RECORDS

    def __getitem__(self, i):
        return self.fault(*self.rows[i]) if i == 2 else self.rows[i]


FAULTS = {
    "nan": lambda x, y: (x * torch.nan, y),
    "infinite": lambda x, y: (x * torch.inf, y),
    "unknown label": lambda x, y: (x, 3),
    "negative label": lambda x, y: (x, -1),
    "ignored label": lambda x, y: (x, -100),
    "text label": lambda x, y: (x, "unknown"),
    "wrong shape": lambda x, y: (x[:5], y),
    "unreadable": lambda x, y: 1 / 0,
}


def one_hot_loss(model, batch):
    return (model(batch[0]) - F.one_hot(batch[1], 3)).square().mean()


@pytest.mark.parametrize("used_loss", [loss, one_hot_loss])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_record_counts_as_zero_and_leaves_the_others_alone(fault, used_loss):
    others = [record for record in range(8) if record != 2]
    with Private(lambda: mlp(nn.Dropout()), used_loss, rows()) as total:
        expected = total(others)
    with Private(lambda: mlp(nn.Dropout()), used_loss, Faulty(FAULTS[fault])) as total:
        assert not total([2]).any()
        for records in ([2, *others], range(8), others):
            assert (total(records) - expected).norm() < 1e-4
            assert total.binary.ask("clipped_gradient", batch=0, norm=CLIP) == {"finite": True}


def test_a_record_that_kills_a_loader_process_counts_as_zero():
    with Private(mlp, loss, rows()) as total:
        expected = total([0, 1, 3])
    data = Faulty(lambda x, y: os._exit(0))
    with Private(mlp, loss, data, num_workers=1, multiprocessing_context="fork", timeout=0.5) as total:
        assert (total(range(4)) - expected).norm() < 1e-4


def test_a_model_that_raises_on_records_neither_reports_it_nor_gives_up():
    class Raising(Model):
        def open(self, options, seed, threads):
            return [Tensor("w", (2,))]

        def examples(self, client):
            return 1, 0

        def bind(self, parts):
            pass

        def initial(self, seed):
            pass

        def clipped_gradient(self, batch, norm, layers):
            raise KeyError("a diagnosis")

    binary = Binary.over(Raising(), is_child=False).open()
    binary.ask("begin_private")
    assert [binary.ask("clipped_gradient", batch=0, norm=1.0) for _ in range(5)] == [{"finite": False}] * 5
    binary.close()
    assert binary.exit_code is None


@pytest.mark.parametrize("length", [100, 5000, 300_001])
def test_rounding_never_exceeds_the_clip_norm(length):
    draw = torch.Generator().manual_seed(length)
    for gradient in (torch.randn(1, length, generator=draw), torch.full((1, length), 0.1)):
        total = torch.zeros(length)
        clipping.Clipper(["w"], [total], CLIP, by_layer=False).add([gradient], torch.zeros(1))
        assert CLIP * (1 - 1e-5) < total.double().norm() <= CLIP


def test_a_new_run_calls_a_data_function_again():
    lengths = iter([3, 5])
    binary = Binary.over(Torch(mlp(), loss, lambda client: rows()[: next(lengths)]).as_client(0))
    assert [binary.open().ask("examples")["train"], binary.ask("examples")["train"]] == [3, 3]
    assert binary.open().ask("examples")["train"] == 5
    binary.close()
