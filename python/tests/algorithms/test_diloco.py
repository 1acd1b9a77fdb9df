"""Compares three rounds of DiLoCo with plain PyTorch, for PyTorch, built-in and pretrained models."""

import copy
import json

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import starling
from harness.paths import ROOT
from reference_fedavg import Recording, loaded, simulate

pytestmark = pytest.mark.usefixtures("on_path")

ROUNDS, STEPS, LR, DECAY = 3, 4, 0.01, 0.1
LOCAL = {"steps": STEPS, "lr": LR, "weight_decay": DECAY}
BERT = ROOT / "pretrained/tests/fixtures/bert"


def trainable(module):
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def flat(module):
    return parameters_to_vector(trainable(module)).detach()


def diloco(module, loss, *, overlap=False, eps=1e-8):
    """Returns the weights after DiLoCo with two clients. `loss` takes the module, client, round and step."""
    server = flat(module)
    outer = torch.optim.SGD([server], lr=0.7, momentum=0.9, nesterov=True)
    clients = [copy.deepcopy(module) for _ in range(2)]
    inner = [torch.optim.AdamW(trainable(client), lr=LR, weight_decay=DECAY, eps=eps) for client in clients]
    starts, biases = server.repeat(2, 1), 0
    for number in range(ROUNDS):
        for index, client in enumerate(clients):
            vector_to_parameters(starts[index].clone(), trainable(client))
            for step in range(STEPS):
                inner[index].zero_grad()
                loss(client, index, number, step).backward()
                inner[index].step()
        gradients = starts - torch.stack([flat(client) for client in clients])
        server.grad = gradients.mean(0)
        biases += 0.15 * (starts - server)
        # Workers cannot use this form, which needs the new model. It shows that their starts average to that model.
        deviations = 0.75 * (starts - server) - biases - 0.7 * 1.9 * (gradients - server.grad)
        outer.step()
        starts = server + deviations if overlap else server.repeat(2, 1)
    assert (server - flat(module)).abs().max() > 0.05
    return server


def assert_close(module, expected):
    torch.testing.assert_close(flat(module), expected, atol=1e-5, rtol=0)


def examples(size):
    x = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))
    return x, (x[:, 0] > 0).long()


def cross_entropy(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


class GradientsOnly(Recording):
    """Behaves like an older package, whose `run` would ignore the moments."""

    resumes_adam = False


@pytest.mark.parametrize(("kind", "overlap"), [(Recording, False), (GradientsOnly, False), (Recording, True)])
def test_a_pytorch_model_matches_plain_diloco(kind, overlap, tmp_path):
    def build(options=None):
        torch.manual_seed(3)
        return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.BatchNorm1d(6), nn.Linear(6, 2))

    def loss(module, client, number, step):
        return cross_entropy(module, data[client][model.rounds_of[client][number][0][step]])

    data = [TensorDataset(*examples(size)) for size in (32, 48)]
    model = kind(build, cross_entropy, data.__getitem__)
    local = "\n".join(f"{key} = {value}" for key, value in LOCAL.items())
    _, file = simulate(
        model,
        tmp_path,
        local,
        rest=f"[algorithm]\nkind = 'diloco'\nweighting = 'uniform'\noverlap = {json.dumps(overlap)}",
    )
    trained = loaded(build(), file)
    assert_close(trained, diloco(build(), loss, overlap=overlap))
    assert 0 < trained[2].running_var.min() <= trained[2].running_var.max() < 0.9


def federate(model, workers, coordinator=None, **local):
    """Returns the initial and final tensors of a real run in which each batch is a worker's whole data set."""
    settings = {"name": "r", "model": model, "data": {"name": "d"}, "local": {**LOCAL, **local}}
    with starling.LocalFederation(coordinator) as federation:
        for config in workers:
            federation.add_worker(config=config)
        runs = [
            federation.watch(federation.submit({**settings, "rounds": rounds, "algorithm": algorithm}), timeout=120)
            for rounds, algorithm in [
                (1, {"kind": "fedavg", "server_lr": 0.0}),
                (ROUNDS, {"kind": "diloco", "weighting": "uniform"}),
            ]
        ]
        return [load_file(federation.export(run, f"{run.id}.safetensors")) for run in runs]


def test_a_built_in_model_matches_plain_diloco(tmp_path):
    def build(tensors):
        module = nn.Sequential()
        module.fc1, module.relu, module.fc2 = nn.Linear(4, 6), nn.ReLU(), nn.Linear(6, 2)
        module.load_state_dict(tensors)
        return module

    data, workers = [examples(20), examples(30)], []
    for x, y in data:
        file = tmp_path / f"{len(y)}.csv"
        rows = [",".join(map(str, [*row, label])) for row, label in zip(x.tolist(), y.tolist(), strict=True)]
        file.write_text("\n".join(["a,b,c,d,y", *rows]))
        source = {"kind": "csv", "path": file, "test": file, "label": "y", "mean": [0.0] * 4, "std": [1.0] * 4}
        workers.append({"data": {"d": source}})
    initial, final = federate({"kind": "mlp", "hidden": [6]}, workers, workers[0])
    assert_close(build(final), diloco(build(initial), lambda module, client, *_: cross_entropy(module, data[client])))


def test_a_pretrained_model_matches_plain_diloco(tmp_path):
    import peft
    import transformers

    def build(tensors):
        base = transformers.AutoModelForSequenceClassification.from_pretrained(BERT, num_labels=2)
        module = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", r=8, lora_alpha=16))
        assert not peft.set_peft_model_state_dict(module, tensors).unexpected_keys
        return module.eval()

    tokenizer, inputs, workers = transformers.AutoTokenizer.from_pretrained(BERT), [], []
    for size in (11, 13):
        labels = [row % 2 for row in range(size)]
        texts = [" ".join(["a"] + ["the"] * (row % 3 + 3 * label)) for row, label in enumerate(labels)]
        inputs.append({**tokenizer(texts, padding=True, return_tensors="pt"), "labels": torch.tensor(labels)})
        file = tmp_path / f"{size}.csv"
        file.write_text("text,label\n" + "".join(f"{text},{'xy'[row % 2]}\n" for row, text in enumerate(texts)))
        source = {"kind": "table", "path": file, "test": file}
        workers.append({"data": {"d": source}, "pretrained": {"folders": {"tiny": BERT}}})
    model = {"kind": "pretrained", "base": "tiny", "task": "classify-text", "classes": ["x", "y"]}
    model["fine_tuning_defaults"] = False  # The reference takes each site's rows as one batch.
    # With a smaller epsilon, Adam amplifies the rounding errors of gradients that are almost zero.
    initial, final = federate({**model, "lora": {"alpha": 16}}, workers, optimizer={"kind": "adamw", "epsilon": 1e-4})
    expected = diloco(build(initial), lambda module, client, *_: module(**inputs[client]).loss, eps=1e-4)
    assert_close(build(final), expected)
