"""Training scripts that run with one rank or several, always with a global batch of 8.

`python distributed_scenarios.py COORDINATOR` runs all of them on two ranks, and each rank saves its results in
`rank-N.pt`. The launcher behind `torchrun` forks the ranks, because the imports take longer than training.
"""

import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.launcher import LaunchConfig, elastic_launch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from loop_fixtures import EXAMPLES, RECORDS, Classifier, X, Y, run_text, weights
from starling import Failure, huggingface, lightning
from starling.torch import Own, Torch, custom_loop, rounds
from trainer_fixtures import hugging_face, lightning_module, lightning_trainer, loader

# `run_rank` sets these in each process of the launcher.
RANK, SIZE = 0, 1
# The server's half step makes the final model differ from the last local weights.
RUN = run_text(3, 'evaluation = { federated = true }\nalgorithm = { kind = "fedavg", server_lr = 0.5 }')


def measure(model, batch):
    return {"loss": (model(*batch)["loss"] * len(batch[0]), len(batch[0]))}


def loop(net, flags, evaluate=None):
    optimizer = torch.optim.AdamW([p for p in net.parameters() if p.requires_grad], lr=0.05)
    test = (len(X),) if evaluate else (TensorDataset(X, Y), measure)
    own = Own(net, EXAMPLES, *test, evaluate=evaluate, state=[optimizer])
    for _ in rounds(own, **flags):
        own.loss = 0.0
        for batch in torch.arange(EXAMPLES).split(8):
            optimizer.zero_grad()
            loss = net(X[batch[RANK::SIZE]], Y[batch[RANK::SIZE]])["loss"]
            loss.backward()
            optimizer.step()
            own.report_records(batch[RANK::SIZE])
            own.loss += loss.item() / 3
    return net


def ddp(flags):
    return loop(DistributedDataParallel(Classifier()) if SIZE > 1 else Classifier(), flags)


def divided_evaluation(flags):
    net = DistributedDataParallel(Classifier()) if SIZE > 1 else Classifier()
    return loop(net, flags, lambda: measure(net, (X[RANK::SIZE], Y[RANK::SIZE])))


def fsdp(flags):
    net = Classifier()
    net.layers[0].bias.requires_grad_(False)
    if SIZE > 1:
        fully_shard(net.layers[0])
        fully_shard(net)
    return loop(net, flags)


def hugging_face_trainer(flags):
    net = Classifier()
    distributed = {"ddp_backend": "gloo"} if SIZE > 1 else {}
    trainer = hugging_face(net, trainer={"eval_dataset": RECORDS}, batch=8 // SIZE, max_steps=2, **distributed)
    huggingface.federate(trainer, **flags)
    return net


def lightning_fit(flags):
    module = lightning_module()
    # Lightning's distributed sampler shuffles, so one step covers all examples.
    trainer = lightning_trainer(
        max_epochs=2, accumulate_grad_batches=3, devices=SIZE, strategy="ddp" if SIZE > 1 else "auto"
    )
    lightning.federate(trainer, module, loader(8 // SIZE), loader(5), **flags)
    return module


def unsynchronised(flags):
    loop(Classifier(), flags)


def edited_frozen_parameter(flags):
    net = Classifier()
    frozen = net.layers[0].bias.requires_grad_(False)
    for _ in rounds(Own(net, EXAMPLES), **flags):
        frozen.data += 1


def torch_adapter(flags):
    try:
        Torch(DistributedDataParallel(Classifier()), lambda module, batch: module(batch), RECORDS)
    except ValueError as error:
        raise RuntimeError(error) from error


SCENARIOS = [ddp, divided_evaluation, fsdp, hugging_face_trainer, lightning_fit]
FAILING = [unsynchronised, edited_frozen_parameter, torch_adapter]


def train(scenario, coordinator):
    """Submits a run that is named after the scenario and the number of ranks. Returns the weights or the error."""
    name = f"{scenario.__name__}-{SIZE}".replace("_", "-")
    if RANK == 0:
        Path("run.toml").write_text(RUN.replace('name = "r"', f'name = "{name}"'))
        subprocess.run(["starling", "run", "submit", "run.toml", "--coordinator", coordinator], check=True)
    flags = {"name": name, "coordinator": coordinator, "state_dir": name, "threads": 1, "until_done": True}
    try:
        return weights(scenario(flags))
    except (RuntimeError, Failure) as error:
        if scenario in SCENARIOS:
            raise
        if RANK == 0:  # The next scenario's worker would join this run.
            subprocess.run(["starling", "run", "cancel", name, "--coordinator", coordinator], check=True)
        return str(error)


def run_rank(coordinator):
    global RANK, SIZE
    dist.init_process_group("gloo")
    RANK, SIZE = dist.get_rank(), dist.get_world_size()
    results = {"records_used": {}}
    for scenario in [*SCENARIOS, *FAILING]:
        with patch.object(custom_loop, "fit_response", wraps=custom_loop.fit_response) as spy:
            results[scenario.__name__] = train(scenario, coordinator)
        results["records_used"][scenario.__name__] = {call.args[0]["records_used"] for call in spy.call_args_list}
    torch.save(results, f"rank-{RANK}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    rendezvous = {"rdzv_backend": "c10d", "rdzv_endpoint": "127.0.0.1:0", "local_addr": "127.0.0.1"}
    config = LaunchConfig(1, 1, nproc_per_node=2, run_id="test", max_restarts=0, start_method="fork", **rendezvous)
    elastic_launch(config, run_rank)(sys.argv[1])
