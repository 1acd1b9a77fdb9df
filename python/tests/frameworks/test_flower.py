"""Unchanged Flower clients, compared with Flower's own FedAvg strategies."""

import copy

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import EvaluateIns, FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.strategy import FedAvg as ClassicFedAvg
from flwr.serverapp.strategy import FedAvg
from flwr.supercore.task_identity import TaskIdentity

import starling
from starling.flower import Flower

ROUNDS, SITES = 4, 3
INITIAL = [np.full((4, 2), 0.1, np.float32), np.zeros(2)]
SETTINGS = {
    "name": "flower",
    "rounds": ROUNDS,
    "model": {"kind": "external", "name": "flower", "options": {"lr": 0.2}},
    "cohort": {"min_workers": SITES},
    "evaluation": {"federated": True},
}


class Regression(NumPyClient):
    """Sites differ in size and target. The momentum is client state, and the rate depends on the round."""

    def __init__(self, site):
        self.x = np.random.default_rng(site).normal(size=(10 + 25 * site, 4))
        self.y, self.momentum = self.x[:, :2] + site, np.zeros((4, 2))

    def get_parameters(self, config):
        return INITIAL

    def fit(self, parameters, config):
        (w, b), lr = parameters, config["lr"] / config["server-round"]
        for _ in range(3):
            error = self.x @ w + b - self.y
            self.momentum = 0.5 * self.momentum + self.x.T @ error / len(error)
            w, b = w - lr * self.momentum, b - lr * error.mean(0)
        return [w, b], len(self.x), {"note": "not a number"}

    def evaluate(self, parameters, config):
        error = self.x @ parameters[0] + parameters[1] - self.y
        return float((error**2).mean()), len(self.x), {"mae@1": float(abs(error).mean())}


app = ClientApp()


@app.train()
def train(message, context):
    client = Regression(context.node_config["partition-id"])
    if "momentum" in context.state:
        (client.momentum,) = context.state["momentum"].to_numpy_ndarrays()
    arrays, examples, _ = client.fit(message.content["arrays"].to_numpy_ndarrays(), message.content["config"])
    context.state["momentum"] = ArrayRecord([client.momentum])
    metrics = MetricRecord({"num-examples": examples, "train_loss": context.run_config["lr"]})
    return Message(RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    client = Regression(context.node_config["partition-id"])
    loss, examples, _ = client.evaluate(message.content["arrays"].to_numpy_ndarrays(), {})
    return Message(
        RecordDict({"metrics": MetricRecord({"eval_loss": loss, "num-examples": examples})}), reply_to=message
    )


class LocalGrid:
    """Delivers the messages of a Flower strategy to the app in this process."""

    def __init__(self):
        self.contexts = {k + 1: Context(1, k + 1, {"partition-id": k}, RecordDict(), {"lr": 0.2}) for k in range(SITES)}

    def get_node_ids(self):
        return list(self.contexts)

    def send_and_receive(self, messages, timeout=None):
        return [app(copy.deepcopy(message), self.contexts[message.metadata.dst_node_id]) for message in messages]

    # Recent versions of Flower call these two instead.
    def push_messages(self, messages):
        for message in messages:
            message.metadata.__dict__["_message_id"] = f"to-{message.metadata.dst_node_id}"
        self.replies = self.send_and_receive(messages)
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, message_ids):
        return self.replies


def federate(models):
    with starling.LocalFederation() as federation:
        for model in models:
            federation.add_worker(model)
        run = federation.watch(federation.submit(SETTINGS), timeout=120)
        return list(models[0].load(federation.export(run, "model.safetensors")).values()), run.metrics[-1]


def assert_close(found, expected):
    for ours, theirs, initial in zip(found, expected, INITIAL, strict=True):
        assert abs(ours - theirs).max() < 1e-5 and abs(theirs - initial).max() > 0.1


def test_numpy_clients_match_flowers_fedavg(on_path):
    strategy, parameters = ClassicFedAvg(), ndarrays_to_parameters(INITIAL)
    clients = [Regression(site).to_client() for site in range(SITES)]
    for number in range(1, ROUNDS + 1):
        results = [(None, client.fit(FitIns(parameters, {"lr": 0.2, "server-round": number}))) for client in clients]
        parameters, _ = strategy.aggregate_fit(number, results, [])
    results = [(None, client.evaluate(EvaluateIns(parameters, {}))) for client in clients]

    arrays, metrics = federate([Flower(Regression(site)) for site in range(SITES)])
    assert_close(arrays, parameters_to_ndarrays(parameters))
    assert metrics["loss"] == pytest.approx(strategy.aggregate_evaluate(ROUNDS, results, [])[0], abs=1e-5)
    assert metrics["mae_1"] > 0


def test_a_client_app_matches_flowers_fedavg_in_a_federation_and_a_simulation(on_path, monkeypatch):
    with monkeypatch.context() as patch:  # Flower's runtime sets these for a ServerApp.
        for name in ("_task_id", "_run_id", "_node_id"):
            patch.setattr(TaskIdentity, name, 1)
        result = FedAvg().start(LocalGrid(), ArrayRecord(INITIAL), ROUNDS, train_config=ConfigRecord({"lr": 0.2}))
    expected = result.arrays.to_numpy_ndarrays()

    arrays, metrics = federate([Flower(app, arrays=INITIAL, node_config={"partition-id": k}) for k in range(SITES)])
    assert_close(arrays, expected)
    assert metrics["loss"] == pytest.approx(result.evaluate_metrics_clientapp[ROUNDS]["eval_loss"], abs=1e-5)
    assert metrics["train_loss"] == pytest.approx(0.2)

    model = Flower(app, arrays=ArrayRecord(INITIAL), node_config=lambda client: {"partition-id": client})
    starling.simulate(model, SETTINGS, clients=SITES, out="out", quiet=True)
    assert_close(model.load("out/model.safetensors").values(), expected)


def test_concurrent_runs_keep_their_own_context_state(on_path):
    settings = {**SETTINGS, "cohort": {"min_workers": 1}}
    with starling.LocalFederation() as federation:
        runs = [federation.submit(settings) for _ in range(2)]
        federation.add_worker(Flower(app, arrays=INITIAL, node_config={"partition-id": 1}))
        together = [federation.watch(run, timeout=120).model_digest for run in runs]
        assert together == [federation.watch(federation.submit(settings), timeout=120).model_digest] * 2


def test_an_app_with_a_client_fn_runs_its_mods(on_path):
    seen = []

    def mod(message, context, call_next):
        seen.append(message.metadata.message_type)
        return call_next(message, context)

    classic = ClientApp(lambda context: Regression(context.node_config["site"]).to_client(), mods=[mod])
    model = Flower(classic, node_config=lambda client: {"site": client}, config=lambda number: {"lr": 0.1 * number})
    rounds = starling.simulate(model, SETTINGS, clients=SITES, quiet=True)
    assert rounds[-1]["loss"] < rounds[0]["loss"] and set(seen) == {"get_parameters", "train", "evaluate"}


def test_initial_weights_may_include_a_scalar():
    model = Flower(app, arrays=[np.zeros(2), np.int64(3)])
    assert model.open({}, 0, 0) == [("0", (2,), "trained"), ("1", (), "buffer")]
