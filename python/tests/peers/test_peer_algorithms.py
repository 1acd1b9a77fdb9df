"""Update validation, ClippedGossip, gossip DiLoCo, 16-bit transfers and custom models, on real and simulated peers."""

import json
import sys
from contextlib import contextmanager

import numpy as np
import pytest
from safetensors.numpy import load_file

import starling
from harness.marks import NIGHTLY
from harness.paths import SUPPORT
from harness.processes import wait_until
from harness.settings import merged, privacy, write_toml
from harness.targets import Peers, simulate
from harness.targets import starling as run_command
from peer_models import LR, TENSOR, Gradient, NumPySite
from reference_gossip import TARGETS, clipped_gossip
from starling.numpy import NumPy

MODELS = SUPPORT / "peer_models.py"
RUN = {
    "name": "peers",
    "mode": "decentralised",
    "rounds": 6,
    "model": {"kind": "external", "name": "m"},
    "algorithm": {"kind": "dfedavg"},
    "local": {"steps": 1, "lr": LR},
    "topology": {"kind": "full", "nodes": 4, "evict_after_s": 300.0},
}
IID = {"data.partition.kind": "iid"}
DIGITS = {"model": {"kind": "linear"}, "data.name": "digits", **IID, "local": {"steps": 3, "batch": 20, "lr": 0.02}}
FEDERATED = {"mode": None, "topology": None}
BF16 = {"compression.kind": "bf16"}


def peers(processes, kinds=("gradient",) * 4):
    commands = [[sys.executable, MODELS, kind, str(site % 4)] for site, kind in enumerate(kinds)]
    return Peers(processes, {f"worker-{n}": {"model.m.command": command} for n, command in enumerate(commands, 1)})


def simulated(processes, run):
    return simulate(processes, merged(run, IID), "--clients=4", f"--model={sys.executable} {MODELS} gradient")


def on_digits(processes, *layers):
    return simulate(processes, merged(RUN, DIGITS, *layers), "--clients=4", "--examples=400")


def weights(outcome):
    assert not outcome.error, outcome.error
    return np.array([load_file(model)[TENSOR] for model in outcome.models])


def assert_same_models(real, simulation):
    assert not real.error and not simulation.error, real.error or simulation.error
    last = [line["model_digest"] for line in real.rounds if line["round"] == RUN["rounds"] - 1]
    assert last == [peer["digest"] for peer in simulation.summary["peers"]]


@contextmanager
def restart_when_paused(processes, name):
    wait_until((processes.folder / "paused").exists, "the pause")
    processes.restart(name)
    yield


def test_a_corrupt_site_is_rejected_and_then_quarantined(processes):
    # With weights, the round in which the others learn of the quarantine would matter.
    run = merged(RUN, {"vetting": {"max_norm": 10.0, "quarantine_after": 2}, "topology.weighting": "peers"})
    real, simulation = peers(processes).run(run), simulated(processes, run)
    assert_same_models(real, simulation)
    expected = TARGETS[:3].mean(0) * (1 - (1 - LR * 3 / 4) ** RUN["rounds"])
    assert weights(simulation)[0] == pytest.approx(expected, abs=1e-5)
    assert [line["rejected"] for line in simulation.rounds] == [1, 1, 0, 0, 0, 0]
    for messages in real.messages, simulation.messages:
        assert messages.count("`worker-4`: the update was rejected") == 2
        assert messages.count("`update_validation.max_norm` = 10") == 2
        assert messages.count("`update_validation.quarantine_after` = 2") == 1
        assert "not evaluated" not in messages


@pytest.mark.long
def test_a_restart_resets_the_count_of_rejections(processes):
    run = merged(RUN, {"vetting": {"max_norm": 10.0, "quarantine_after": 3}, "model.options.pause": 2})
    outcome = peers(processes).run(run, restart_when_paused(processes, "worker-4"))
    assert "round 4 of peer `worker-4`: quarantined" in outcome.messages


def test_a_private_update_is_validated_after_its_noise(processes):
    noise = privacy("local_gaussian", clip_norm=0.1, noise_multiplier=1000.0)
    run = merged(RUN, {"rounds": 1, "privacy": noise, "vetting.max_norm": 0.2, "topology.nodes": 1})
    outcome = peers(processes, ["gradient"]).run(run)
    assert not weights(outcome).any() and "`update_validation.max_norm`" in outcome.messages


@pytest.mark.parametrize("kind", ["sgp", "dfedinit", "gradient-tracking", "qg-dsgdm", "choco-sgd", "gossip-diloco"])
@pytest.mark.long
def test_the_other_sites_reach_their_own_optimum_without_a_rejected_site(kind, processes):
    run = merged(RUN, {"rounds": 150, "algorithm.kind": kind, "vetting.max_norm": 20.0, "local.lr": 0.1})
    extra = {
        "choco-sgd": {"algorithm.compressor.kind": "int8", "algorithm.gamma": 1.0},
        # A large epsilon makes Adam's steps proportional to the gradient.
        "gossip-diloco": {"local.optimizer": {"kind": "adam", "beta1": 0.0, "epsilon": 1e4}, "local.lr": 1e3},
    }
    found = weights(simulated(processes, merged(run, extra.get(kind, {}))))
    assert found[0] == pytest.approx(TARGETS[:3].mean(0), abs=0.02)


def test_clipped_gossip_matches_the_reference_and_resists_a_corrupt_site(processes):
    # Without a limit of its own, validation would reject the corrupt site before its updates are clipped.
    plain = merged(RUN, {"vetting.max_norm": 1e9})
    run = merged(plain, {"algorithm": {"kind": "clipped-gossip", "radius": 1.5}})
    real, simulation = peers(processes).run(run), simulated(processes, run)
    assert_same_models(real, simulation)
    expected = clipped_gossip(np.full((4, 4), 0.25), 1.5, LR, RUN["rounds"])[:3].mean(0)
    assert simulation.messages.count("leaves out") == simulation.messages.count("leaves out `worker-4`") == 1
    assert weights(simulation)[0] == pytest.approx(expected, abs=1e-5)
    assert np.linalg.norm(expected - TARGETS[:3].mean(0)) < 1.5
    assert np.linalg.norm(weights(simulated(processes, plain))) > 200


@pytest.mark.parametrize("scale", [10.0, 1e25])
def test_only_an_attack_that_passes_validation_ruins_plain_gossip(scale, processes):
    attack = {"rounds": 15, "attack": {"kind": "sign-flip", "scale": scale, "fraction": 0.25}}
    clipped = {"algorithm": {"kind": "clipped-gossip", "radius": 0.1}}
    plain = on_digits(processes, attack).summary["consensus_accuracy"]
    assert plain < 0.15 if scale == 10.0 else plain > 0.3
    assert on_digits(processes, attack, clipped).summary["consensus_accuracy"] > 0.3


def test_gossip_diloco_on_the_complete_graph_is_federated_diloco(processes):
    run = merged(RUN, {"local": {"steps": 3, "lr": 0.2, "weight_decay": 0.1}})
    gossip = simulated(processes, merged(run, {"algorithm.kind": "gossip-diloco"}))
    federated = simulated(processes, merged(run, FEDERATED, {"algorithm.kind": "diloco"}))
    assert weights(gossip) == pytest.approx(weights(federated), abs=1e-4)


def test_gossip_diloco_keeps_both_optimisers_across_a_kill(processes):
    # A lone peer has no neighbour that could continue without it while it restarts.
    run = merged(RUN, {"algorithm.kind": "gossip-diloco", "model.options.pause": 3, "topology.nodes": 1})
    peer = Peers(processes, {"lone": {"model.m.command": [sys.executable, MODELS, "gradient", "3"]}})
    killed = peer.run(run, restart_when_paused(processes, "lone"))
    assert weights(killed).tolist() == weights(peer.run(run)).tolist()


@pytest.mark.parametrize(("kind", "graph"), [("push-diging", "directed-ring"), ("gossip-diloco", "ring")])
@pytest.mark.long
def test_real_and_simulated_peers_agree_on_bf16_transfers(kind, graph, processes):
    run = merged(RUN, BF16, {"algorithm.kind": kind, "topology.kind": graph})
    real, simulation = peers(processes).run(run), simulated(processes, run)
    assert_same_models(real, simulation)
    assert simulation.summary["peers"] != simulated(processes, merged(run, {"compression": None})).summary["peers"]


@pytest.mark.parametrize("kind", ["sgp", "dfedavg", "gradient-tracking"])
def test_bf16_halves_the_traffic_as_predicted(kind, processes):
    full, half = (on_digits(processes, {"algorithm.kind": kind}, keys).summary for keys in ({}, BF16))
    assert half["bytes_up"] == pytest.approx(full["bytes_up"] / 2, rel=1e-3)
    assert half["consensus_loss"] == pytest.approx(full["consensus_loss"], rel=1e-3)
    file = write_toml(processes.folder / "check.toml", merged(RUN, BF16, IID, {"algorithm.kind": kind}))
    report = processes.run("starling", "run", "check", file, "--json", "--parameters", half["parameters"])
    assert json.loads(report)["traffic"]["total_upload"] == half["bytes_up"]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"vetting.max_norm": -1.0}, "update_validation.max_norm: expected a number above 0"),
        ({"vetting.max_norm": 1e-9}, "every peer is quarantined"),
        ({"algorithm": {"kind": "clipped-gossip", "radius": 0.0}}, "`radius` is 0"),
        ({"algorithm.kind": "clipped-gossip", "topology.kind": "directed-ring"}, "not symmetric"),
        ({"algorithm": {"kind": "gossip-diloco", "momentum": 0.5}}, "set `outer_momentum`"),
        ({"attack": {"kind": "alie", "fraction": 0.25}}, "use `sign-flip`"),
        ({"attack": {"kind": "label-flip", "fraction": 0.9}}, "all 4 peers would attack"),
        ({"compression.kind": "f16"}, "use `bf16`"),
        ({**BF16, "compression.feedback": False}, "keeps its rounding remainder"),
        ({**BF16, "algorithm.kind": "choco-sgd"}, "`algorithm.compressor`"),
        ({**BF16, "algorithm.kind": "relaysgd", "topology.kind": "path"}, "relays sums"),
    ],
)
def test_unusable_settings_are_refused(keys, message, processes):
    assert message in on_digits(processes, keys).error


@pytest.mark.parametrize(
    "keys", [BF16, {"vetting.max_norm": 1.0}, {"algorithm.kind": "clipped-gossip"}, {"algorithm.kind": "gossip-diloco"}]
)
def test_counting_the_noise_of_intermediate_peers_needs_plain_averaging(keys, processes):
    file = write_toml(processes.folder / "run.toml", merged(RUN, keys, {"privacy": privacy("local_gaussian")}))
    ended = run_command(processes, "privacy", "pairwise", file)
    assert ended.returncode == 0 and "counted only for plain averaging" in ended.stderr


@NIGHTLY
def test_six_frameworks_train_one_model(processes):
    kinds = "optimizer", "loop", "huggingface", "lightning", "numpy", "flower"
    # By default, the update of the site with the distant target would be rejected.
    keys = {"algorithm.kind": "sgp", "topology.nodes": 6, "local": None, "update_validation.max_norm": 1000.0}
    outcome = peers(processes, kinds).run(merged(RUN, keys))
    expected = TARGETS[np.arange(6) % 4].mean(0) * (1 - (1 - LR) ** RUN["rounds"])
    assert weights(outcome) == pytest.approx(np.tile(expected, (6, 1)), rel=1e-4)
    assert "not evaluated" not in outcome.messages


@pytest.mark.parametrize("kind", ["osgp", "dpsgd", "adpsgd", "dfedinit", "clipped-gossip", "choco-sgd", "relaysgd"])
def test_a_custom_loop_gives_the_same_model_as_its_gradients(kind, on_path):
    run = merged(RUN, {"algorithm.kind": kind, "topology.kind": "path"})
    loop = NumPy(per_client=lambda client, options: NumPySite(TARGETS[client]))
    starling.simulate(loop, run, clients=4, out="loop", quiet=True)
    starling.simulate(Gradient(None), merged(run, IID), clients=4, out="gradient", quiet=True)
    found, expected = (load_file(f"{out}/model.safetensors")[TENSOR] for out in ("loop", "gradient"))
    assert found == pytest.approx(expected, rel=1e-4)


def test_a_custom_loop_is_refused_before_peers_meet(processes):
    lone, equal = peers(processes, ["numpy"]), {"topology.weighting": "peers"}
    for kind, reason in {
        "gradient-tracking": "corrects each local step",
        "dfedsam": "with `rho`",
        "dfedavgm": "with `momentum`",
        "gossip-diloco": "keeps the state",
    }.items():
        assert f"`{kind}` {reason}" in lone.run(merged(RUN, equal, {"algorithm.kind": kind})).error


@pytest.mark.parametrize(("gossip", "federated"), [("dfedavg", "fedavg"), ("gossip-diloco", "diloco")])
def test_simulated_pytorch_peers_with_batch_norm_match_a_federation(gossip, federated, on_path):
    import torch

    from starling.torch import Torch

    x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
    data = torch.utils.data.TensorDataset(x, x[:, :1] * 2)

    def train(out, *layers):
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
        optimizer = (lambda parameters: torch.optim.Adam(parameters)) if gossip == "dfedavg" else None
        model = Torch(
            net, lambda net, batch: (net(batch[0]) - batch[1]).square().mean(), data, data, optimizer=optimizer
        )
        run = merged(RUN, IID, {"local.lr": 0.02}, *layers)
        return starling.simulate(model, run, clients=4, out=out, quiet=True), load_file(f"{out}/model.safetensors")

    history, found = train("peers", {"algorithm.kind": gossip})
    reference, expected = train("federated", FEDERATED, {"algorithm.kind": federated})
    scores, pooled = ({key: it[-1][key] for key in it[-1] if "bytes" not in key} for it in (history, reference))
    assert scores == pytest.approx(pooled, rel=1e-3)
    assert found.keys() == expected.keys()
    for name, values in expected.items():
        assert found[name] == pytest.approx(values, abs=1e-4), name
