"""A key that one local step or one round makes void is reported, and only then."""

from dataclasses import dataclass, field

import pytest
from safetensors import safe_open

from harness.settings import Settings, merged, privacy, write_toml
from harness.targets import Coordinator, Peers, simulate, starling

RUN = {
    "name": "short",
    "rounds": 3,
    "model.kind": "linear",
    "data": {"name": "digits", "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "local": {"steps": 2, "batch": 8, "lr": 0.125},
}
STEP, ROUND = {"local.steps": 1}, {"rounds": 1}
RING = {"mode": "decentralised", "topology": {"kind": "ring", "nodes": 4}}
SGD, ADAM = {"local.optimizer.kind": "sgd"}, {"local.optimizer": {"kind": "adam", "beta1": 0.0, "beta2": 0.0}}
PERSONAL = {"personal": {"tensors": ["*bias"], "order": "alternate"}, "evaluation.federated": True}
COMPRESSED_DP_SGD = {"privacy": privacy("dp_sgd"), "compression.kind": "int8", "local.batch": None}
GROWTH = {"kind": "linear", "add": 4, "max": 20}
MOMENTUM, BETA1, BETA2 = (f"local.optimizer.{key}" for key in ("momentum", "beta1", "beta2"))


def algorithm(kind, **keys):
    return {"algorithm": {"kind": kind, **keys}}


def peers(kind):
    return {**RING, **algorithm(kind)}


@dataclass
class Case:
    key: str
    value: object
    given: Settings
    short: Settings = field(default_factory=dict)
    """The limits that together make the key void."""
    neutral: object = None
    """The value to compare with, instead of omitting the key."""

    def __str__(self):
        return "-".join([self.key, self.given.get("algorithm", {}).get("kind", "fedavg"), *self.short])

    def files(self, limits):
        given = merged(RUN, self.given, limits)
        without = given if self.neutral is None else merged(given, {self.key: self.neutral})
        return without, merged(given, {self.key: self.value})


# Powers of two keep Adam's bias correction and A-FedPD's division exact. Other values differ by rounding.
VOID = [
    *(Case(MOMENTUM, 0.9, {**SGD, **kind}, STEP, 0.0) for kind in ({}, algorithm("scaffold"), peers("dpsgd"))),
    Case(MOMENTUM, 0.9, {**SGD, **algorithm("ditto"), "evaluation.federated": True}, STEP, 0.0),
    *(Case("algorithm.momentum", 0.9, peers(kind), STEP, 0.0) for kind in ("dpsgd", "dfedavgm", "dfedsgpsm")),
    Case("personal.momentum", 0.9, PERSONAL, {"personal.steps": 1}),
    *(
        Case(key, 0.75, {**ADAM, **kind}, short, 0.0)
        for key in (BETA1, BETA2)
        for kind, short in [
            ({}, STEP),
            (peers("dfedavg"), STEP),
            (algorithm("diloco"), STEP | ROUND),
            (peers("gossip-diloco"), STEP | ROUND),
        ]
    ),
    *(
        Case("algorithm.prox", 0.5, kind, STEP, 0.0)
        for kind in (algorithm("fedprox"), algorithm("fedinit", base="fedprox"), peers("dfedavg"))
    ),
    *(
        Case("algorithm.prox", 0.5, algorithm(kind), STEP | ROUND, 0.25)
        for kind in ["afedpd", "afedpdsam", "fedadmm", "feddyn", "fedlesam-d", "fedpd", "fedsmoo", "fedspeed"]
    ),
    Case("algorithm.lambda", 0.5, {**algorithm("ditto"), "evaluation.federated": True}, STEP | ROUND, 0.0),
    Case("algorithm.momentum", 0.9, algorithm("fedavgm"), ROUND, 0.0),
    Case("algorithm.beta", 0.5, algorithm("fedinit"), ROUND, 0.0),
    *(Case("algorithm.rho", 0.5, algorithm(kind), ROUND, 0.0) for kind in ("fedlesam", "fedlesam-d", "fedlesam-s")),
    Case("algorithm.overlap", True, algorithm("diloco"), ROUND),
    *(Case("algorithm.relax", 0.5, peers(kind), ROUND, 0.0) for kind in ("dfedinit", "adpsgd")),
    Case("algorithm.theta", 0.9, peers("qg-dsgdm"), ROUND, 0.0),
    *(
        Case("local.clip_mode", "compat", {**algorithm(kind), "local.clip": 0.1}, ROUND)
        for kind in ("scaffold", "fedcm")
    ),
    *(Case("local.lr_decay", 0.5, kind, ROUND) for kind in ({}, peers("dfedavg"))),
    Case("local.schedule", {"kind": "cosine"}, {}, ROUND),
    Case("local.growth", GROWTH, {}, ROUND),
    Case("average.ema", {"decay": 0.5}, {}, ROUND),
    Case("average.swa", {"start": 0}, {}, ROUND),
    Case("evaluation.stop", {"after": 1, "by": 99.0}, {"evaluation.best": "loss"}, ROUND),
    Case("async.staleness", {"kind": "constant"}, {"async.kind": "fedasync"}, ROUND),
    Case("async.max_staleness", 0, {"async.kind": "fedasync"}, ROUND),
]
# These resemble the cases above, but have an effect.
EFFECTIVE = [
    Case(MOMENTUM, 0.9, {"local.optimizer": {"kind": "sgd", "nesterov": True}}, STEP, 0.5),
    Case(MOMENTUM, 0.9, {**SGD, **PERSONAL, "personal.steps": 2}, STEP, 0.0),
    Case(MOMENTUM, 0.9, {**SGD, **algorithm("ditto", personal_steps=2), "evaluation.federated": True}, STEP, 0.0),
    Case(MOMENTUM, 0.9, {**SGD, "evaluation.tuned": 1, "evaluation.federated": True}, STEP, 0.0),
    Case("personal.momentum", 0.9, {**PERSONAL, **ADAM}, STEP),
    Case("local.growth", GROWTH, {"evaluation.tuned": 1, "evaluation.federated": True}, ROUND),
    Case("algorithm.prox", 0.5, {**algorithm("fedprox"), "local.clip": 0.1, "local.clip_mode": "compat"}, STEP, 0.0),
    Case("algorithm.prox", 0.5, algorithm("fedslr", rank_threshold=0.1), STEP | ROUND, 0.25),
    Case("algorithm.momentum", 0.9, algorithm("diloco"), STEP | ROUND, 0.0),
    Case("algorithm.outer_momentum", 0.9, peers("gossip-diloco"), STEP | ROUND, 0.0),
    *(Case("algorithm.beta1", 0.5, algorithm(kind), STEP | ROUND, 0.0) for kind in ("fedadam", "fedlada")),
    Case("algorithm.alpha", 0.5, algorithm("fedcm"), STEP | ROUND, 1.0),
]


def is_reported(key, messages):
    return f"{key.replace('personal.', 'personalisation.')}: has no effect" in messages


def tensors(file):
    with safe_open(file, "numpy") as model:
        return {name: model.get_tensor(name).tobytes() for name in sorted(model.keys())}


def result(processes, case, run):
    """Returns the bytes of the last model, or of its average, and the scores of personal models, which are unsaved."""
    outcome = simulate(processes, run, "--examples=80", *([] if "topology" in run else ["--clients=4"]))
    assert not outcome.error, outcome.error
    file = outcome.models[0]
    if (last := file.with_stem("last")).exists():
        file = last
    for name in run.get("average") or ():
        file = file.with_stem(f"model-{name}")
    scores = [outcome.summary.get(key) for key in ("client_scores", "by_client")]
    return (tensors(file), scores), is_reported(case.key, outcome.messages)


def compare(processes, case, limits):
    """Returns whether the key changes the result, and whether it is reported."""
    (without, _), (with_key, reported) = (result(processes, case, run) for run in case.files(limits))
    return without != with_key, reported


@pytest.mark.parametrize("case", VOID, ids=str)
def test_a_void_key_is_reported_until_a_limit_is_raised(processes, case):
    assert compare(processes, case, case.short) == (False, True)
    for key in case.short:
        # Early stopping needs a third round to leave out.
        raised = {key: 3 if case.key == "evaluation.stop" else 2}
        assert compare(processes, case, case.short | raised) == (True, False), key


@pytest.mark.parametrize("case", EFFECTIVE, ids=str)
def test_a_key_that_acts_at_once_is_not_reported(processes, case):
    assert compare(processes, case, case.short) == (True, False)


def check(processes, run, *flags):
    return starling(processes, "run", "check", write_toml(processes.folder / "check.toml", run), *flags)


@pytest.mark.parametrize(
    "given, key, alternative",
    [
        (peers("dfedavgm"), "algorithm.momentum", "`qg-dsgdm`"),
        ({**SGD, MOMENTUM: 0.9}, MOMENTUM, "`fedavgm`"),
        ({"local.optimizer.kind": "adamw"}, BETA1, "`diloco`"),
        (algorithm("fedprox"), "algorithm.prox", "raise `local.steps`"),
        # These features turn other unused keys into errors, but a release has run such files.
        ({**algorithm("fedprox"), **COMPRESSED_DP_SGD}, "algorithm.prox", "raise `local.steps`"),
        ({**peers("clipped-gossip"), "algorithm.momentum": 0.9}, "algorithm.momentum", "`qg-dsgdm`"),
    ],
)
def test_run_check_warns_and_names_the_alternative(processes, given, key, alternative):
    ended = check(processes, merged(RUN, given, STEP))
    text = " ".join(ended.stdout.split())
    assert ended.returncode == 0 and is_reported(key, text) and alternative in text, ended


@pytest.mark.parametrize(
    "given",
    [
        # A custom training loop may take any number of steps.
        {**algorithm("fedprox"), "model": {"kind": "external", "name": "own"}},
        # The fine-tuning defaults choose AdamW.
        {"model": {"kind": "pretrained", "base": "tiny/llama", "task": "text"}, "local.lr": None},
        algorithm("fedprox", prox=0.0),
        peers("qg-dsgdm"),
        algorithm("fedavgm"),
    ],
)
def test_run_check_reports_nothing_that_is_uncertain_or_was_not_chosen(processes, given):
    ended = check(processes, merged(RUN, given, STEP))
    assert ended.returncode == 0 and "has no effect" not in ended.stdout, ended


def test_a_coordinator_and_peers_warn_and_run(processes):
    data = {"data": {"digits": {"kind": "digits", "train": 60, "test": 20}}}
    sites = dict.fromkeys(["a", "b"], data)
    run = merged(RUN, STEP, SGD, {MOMENTUM: 0.9, "data.partition": None})
    outcome = Coordinator(processes, sites, data).run(run)
    assert not outcome.error and is_reported(MOMENTUM, outcome.messages), outcome
    sites = {f"peer-{name}": keys for name, keys in sites.items()}
    outcome = Peers(processes, sites).run(merged(run, peers("dpsgd"), {"topology": {"kind": "full", "nodes": 2}}))
    assert not outcome.error and is_reported(MOMENTUM, outcome.messages), outcome
