"""The cases, by section of the run file."""

from harness.settings import merged, privacy
from run_keys.case import Case, table
from run_keys.refit_cases import refits
from run_keys.scenarios import BERT, CLIENTS, LLAMA, SCHEMA, TEMPLATE

IMAGES = {"data.name": "images"}
TEXT = {"data.name": "text", "data.sequence": 4}
LSTM = {**TEXT, "model": {"kind": "char-lstm", "hidden": 4, "layers": 1}}
FEDERATED = {"evaluation.federated": True}
MACHINE = "coordinator/src/machine/tests/mod.rs::"
TRAINING = "training-coordinator", "training-relay", "custom-coordinator", "custom-relay"
ANALYSES = "analysis-coordinator", "analysis-relay"
EVALUATIONS = "evaluation-coordinator", "evaluation-relay"
PEERS = ("gossip-peer",)


def top_level():
    yield Case("name", "other")
    yield Case("rounds", 2)
    yield Case("seed", 5)
    labels = "tests/tests/all/projects.rs::runs_record_their_project_submitter_description_and_tags"
    served = *TRAINING, *ANALYSES, *EVALUATIONS
    policy = "site/src/config/policy/projects.rs::a_site_serves_only_the_listed_projects_with_their_data_sets"
    yield Case("project", "other", shown_by=policy, shown_in=(*served, *PEERS))
    yield Case("description", "A pilot", shown_by=labels, shown_in=served)
    first_hour = "python/tests/federation/test_invitations.py::test_owners_see_the_purpose_and_receive_the_analysis"
    yield Case("purpose", "A pilot", shown_by=first_hour, shown_in=(*served, *PEERS))
    yield Case("share_result", True, shown_by=first_hour, shown_in=served)
    masks = "python/tests/federation/test_omitted_keys.py::test_a_generated_run_is_masked_if_it_can_be"
    yield Case("prefer_secure", True, shown_by=masks, shown_in=served)
    recovery = "python/tests/peers/test_peer_recovery.py::"
    later = recovery + "test_a_proposal_continues_or_evaluates_an_earlier_run_with_its_schema"
    yield Case("start_from", "earlier", shown_by=later, shown_in=PEERS)
    yield Case("tags", ["pilot"], shown_by=labels, shown_in=served)
    yield Case("analyses", {"first": {"kind": "describe"}}, also={"analysis": None})
    yield Case("mode", "federated", {"mode": "decentralised"}, also={"topology": None, "algorithm": None})


def model():
    yield from table("model", kind=("linear", "mlp"))
    yield from table("model", kind="mlp", hidden=([3], [4]))
    yield from table("model", {"data.schema": SCHEMA}, kind="flat", parameters=(3, 4))
    brief = {**IMAGES, "rounds": 1, "local.steps": 1, "local.batch": 1, "cohort.size": 1, "evaluation.every": 0}
    yield from table("model", brief, kind="resnet18-gn", stem="imagenet")
    yield from table("model", TEXT, kind="char-lstm", embedding=3, hidden=(4, 5), layers=1)
    yield from table("model", TEXT, kind="char-gpt", width=(8, 16), heads=2, layers=(1, 2))
    yield from table(
        "model",
        {**IMAGES, "data.size": 16, "rounds": 1},
        kind="prompted",
        padding=1,
        base=({"kind": "lenet"}, {"kind": "cnn"}),
    )

    box = {"kind": "black-box", "provider": "first", "classes": 2, "prompt": {"kind": "frame"}}
    given = {**IMAGES, "model": box, "local.estimate": {}, "local.steps": 1}
    yield Case("model.provider", "second", given)
    yield Case("model.classes", 3, given, fails=True)
    yield Case("model.prompt.kind", "grid", given, also={"model.prompt.size": 2})
    yield from table("model.prompt", given, kind="frame", padding=1)
    yield from table("model.prompt", given, kind="grid", size=(2, 4))

    given = {"model": {"kind": "external", "name": "custom"}}
    yield Case("model.name", "absent", given, fails=True)
    yield Case("model.options", {"scale": 2}, given)
    yield Case("model.tensors", [["other", [2]]], given, fails=True)
    given = {**given, "model.tensors": [["fc.weight", [6, 4]], ["fc.bias", [6]]]}
    yield Case("model.buffers", [["other", [2]]], given, fails=True)
    yield Case("model.frozen", [["other", "0" * 64]], given, fails=True)

    given = {"data.name": "reviews", "rounds": 1, "local.steps": 2}
    given["model"] = {"kind": "pretrained", "base": BERT, "task": "classify-text", "classes": ["bad", "good"]}
    yield from table("model", given, classes=["good", "bad"], max_tokens=3)
    yield from table("model.lora", given, rank=2, alpha=4.0, targets=["key"], dropout=0.5, freeze_a=True)
    yield Case("model.base", LLAMA, given, fails=True)
    yield Case("model.task", "classify-images", given, fails=True)
    yield Case("model.revision", "absent", given, fails=True)
    yield Case("model.base_precision", "bf16", given)
    yield Case("model.activation_checkpointing", True, given, when="ample-memory")
    # The output layer and B start at zero, so A gets its first gradient in the third step.
    yield Case("model.lora.alternate", True, {**given, "local.steps": 3})
    yield Case("model.standardise", False, given)
    yield Case("model.freeze_base", True, given)
    yield Case("model.text_column", "absent", given, fails=True)
    yield Case("model.label_column", "absent", given, fails=True)
    yield Case("model.bits", 12, given, fails=True)
    yield Case("model.fine_tuning_defaults", False, {**given, "local": {"steps": 2}})
    given = {**given, "model": {"kind": "pretrained", "base": LLAMA, "task": "text"}}
    yield Case("model.end_token", False, given)
    given = {**given, "model.task": "chat", "data.name": "chats"}
    yield from table("model", given, chat_template=TEMPLATE, chat_template_file="chat.jinja")


def analysis():
    def keys(kind, /, **keys):
        cases = table("analysis", kind=kind, **keys)
        cases.append(Case("analysis.where", ["x > 0.1"], cases[0].given))
        return [*cases, Case("analysis.min_count", 1000, cases[0].given, fails=True)]

    survival = {"time": ("days", "visits"), "event": ("dead", "smoker"), "event_value": "no"}
    terms = {"columns": (["x", "ward"], ["y"]), "reference": {"ward": "south"}}
    yield Case(
        "analysis.kind",
        "kaplan-meier",
        also={"analysis.time": "days", "analysis.event": "dead", "analysis.columns": None},
    )
    labels = {"title": "T", "x_axis": "X", "y_axis": "Y", "variables": {"x": "V"}, "groups": {"ward = south": "G"}}
    yield from table("analysis.labels", {"analysis.kind": "describe"}, **labels)
    yield from keys("describe", columns=(["x", "ward"], ["y"]), by="smoker", quantiles=[0.3], bins=3)
    yield Case("analysis.quantile_groups", {"x": 2}, {"analysis": {"kind": "describe", "columns": ["x"]}})
    yield from keys("glm", family=("poisson", "linear"), outcome=("visits", "days"), exposure="days", **terms)
    given = {"analysis": {"kind": "glm", "family": "logistic", "formula": "I(x > 0.5) ~ y"}}
    yield from table("analysis", given, formula="dead ~ x * y", weights="days", offset="y", errors="robust")
    yield Case("analysis.totals", "days", given)
    yield Case("analysis.errors.cluster", "days", given)
    yield from keys("cox", **survival, **terms)
    yield from keys("kaplan-meier", **survival, by="ward", step=10.0, until=20.0, times=[3.0])
    cox = {"analysis": {"kind": "cox", "time": "days", "event": "dead", "columns": ["x"]}}
    yield from table("analysis", cox, entry="y", strata=["ward"], weights="visits", errors="robust")
    yield from table("analysis", cox, baseline="common", ties="breslow", time_transform="log")
    yield Case("analysis.formula", "~ x + y", cox, also={"analysis.columns": None})
    yield Case("analysis.step", 4.0, {**cox, "analysis.baseline": "common"})
    causes = {"time": survival["time"], "event": survival["event"], "censored_value": "yes"}
    yield from keys("cumulative-incidence", **causes, by="ward", step=10.0, until=20.0, times=[3.0])
    yield from keys(
        "trees",
        outcome=("dead", "smoker"),
        columns=["y"],
        count=(2, 1),
        depth=(2, 1),
        rate=0.5,
        bins=2,
        l2=9.0,
        min_child_weight=500.0,
        early_stopping=1,
    )
    trees = {"analysis": {"kind": "trees", "outcome": "dead", "count": 2, "depth": 1}}
    yield Case("analysis.validation", 0.4, {**trees, "analysis.early_stopping": 1})
    yield Case("analysis.validation", 0.4, trees, when="no-early-stopping")
    yield Case("seed", 5, {**trees, "analysis.early_stopping": 1}, when="validation-split")
    yield Case(
        "data.predicts", "number", {**trees, "analysis.outcome": "visits", "data.predicts": "classes"}, when="trees"
    )

    yield from keys("evaluate", model=("dead.json", "smoker.json"))

    gate = {"budget": 0.2, "score": "x"}
    yield from keys("thresholds", gates=([gate], [gate, {**gate, "score": "y"}]), steps=3)
    given = {"analysis": {"kind": "thresholds", "gates": [gate]}}
    yield from table("analysis.gates.0", given, budget=0.4, score="y", fires="below", range=[0.9, 1.0], cost="y")
    yield Case("analysis.gates.0.max_cost", 9.0, {**given, "analysis.gates.0.cost": "y"})
    yield Case(
        "analysis.gates.0.cost_if", "no", {**given, "analysis.gates.0.cost": "dead", "analysis.gates.0.cost_if": "yes"}
    )
    given = {"analysis": {"kind": "thresholds", "gates": [{"budget": 0.2}], "model": "dead.json"}}
    yield Case("analysis.model", "smoker.json", given)
    yield Case("analysis.gates.0.class", "no", given)


def data():
    yield from table("data", name="other", partition_seed=9, noise=0.5, class_weights={"1": 5.0}, predicts="number")
    yield from table("data", where=["days > 10"], derive={"x": "x * x"}, held_out="content")
    yield from table("data", IMAGES, augment=True, size=6)
    yield Case("data.fit", "pad", {**IMAGES, "data.size": [4, 8]})
    yield Case("data.fit", "pad", IMAGES, when="no-size")
    yield Case("data.sequence", 6, LSTM)
    yield Case("data.variables", {"ward": {"values": ["south", "north"]}})
    for key, value in {"augment": True, "size": 6, "fit": "pad", "sequence": 6}.items():
        yield Case(f"data.{key}", value, when="table")
    yield Case("data.partition_seed", 9, {"data.partition": None}, when="no-partition")
    yield Case("data.partition.kind", "size", {"data.partition": {"kind": "iid"}}, {"data.partition.exponent": 0.5})
    yield from table("data.partition", kind="dirichlet", alpha=(5.0, 9.0), replacement=True)
    yield from table("data.partition", kind="pathological", classes=(2, 3))
    yield from table("data.partition", kind="file", path=("first.json", "second.json"))
    yield from table("data.partition", kind="size", exponent=(0.5, 0.1))
    yield from table("data.partition", kind="quantity", alpha=(5.0, 9.0))


def schema():
    given = {"data.schema": SCHEMA}
    yield Case("data.schema.version", 2, given, fails=True)
    yield Case("data.schema.kind", "text", given, fails=True)
    yield Case("data.schema.columns", SCHEMA["columns"][::-1], given)
    yield from table("data.schema.columns.0", given, name="days", mean=0.1, std=3.0, unit="kg")
    yield Case(
        "data.schema.columns.0.range",
        [0, 9],
        given,
        {"data.schema.columns.0.mean": None, "data.schema.columns.0.std": None},
    )
    yield Case("data.schema.columns.1.values", ["south", "north"], given)
    yield Case("data.schema.columns.2.kind", "category", given, {"data.schema.columns.2.values": ["yes", "no"]})
    yield Case("data.schema.label", {"name": "label", "kind": "number", "mean": 1.0, "std": 1.0}, given)
    images = {"version": 1, "kind": "images", "classes": ["a", "b"], "channels": 1, "height": 4, "width": 8}
    given = {**IMAGES, "data.schema": {**images, "mean": [0.5], "std": [0.5]}}
    yield from table(
        "data.schema", given, classes=["b", "a"], height=6, width=6, fit="pad", bits=12, mean=[0.1], std=[2.0]
    )
    yield Case("data.schema.channels", 3, given, {"data.schema.mean": [0.5] * 3, "data.schema.std": [0.5] * 3})
    yield Case(
        "data.schema.alphabet", "abcd", {**LSTM, "data.schema": {"version": 1, "kind": "text", "alphabet": "ab"}}
    )


def algorithm():
    step, prox, rho, alpha = {"server_lr": 0.5}, {"prox": 0.5}, {"rho": 0.5}, {"alpha": 0.5}
    mean, betas = {**step, "weighting": "uniform"}, {"beta1": 0.5, "beta2": 0.5}
    adaptive = {**mean, "beta1": 0.5, "tau": 0.1, "form": "fl-simulator"}
    unrelaxed = {**rho, **prox, "momentum": 0.5}
    gossip = {**unrelaxed, "relax": 0.5}
    compressed = {**gossip, "gamma": 0.5, "compressor": {"kind": "sign"}}
    kinds = {
        "afedpd feddyn fedpd": prox,
        "afedpdsam fedlesam-d fedsmoo": prox | rho,
        "diloco": {**step, "momentum": 0.5, "overlap": True, "weighting": "examples"},
        "fedadagrad": adaptive,
        "fedadam fedyogi": adaptive | betas,
        "fedadmm": {**step, **prox, "form": "tracking"},
        "fedavg fednova": mean,
        "fedavgm": {**mean, "momentum": 0.5},
        "fedcm": step | alpha,
        "fedgamma fedlesam-s": step | rho,
        "fedinit": {"base": "fedprox", "beta": 0.5, "server": "delta"},
        "fedlada": {**step, **alpha, **betas, "epsilon": 0.5},
        "fedlesam fedsam": mean | rho,
        "fedprox": mean | prox,
        "fedspeed": {**prox, **rho, "form": "paper"},
        "mofedsam": step | alpha | rho,
        "qfedavg": {"q": 3.0},
        "scaffold": step,
        "adpsgd dfedavg dfedavgm dfedinit dfedsam dfedsgpsm sgp": gossip,
        "choco-sgd qdfedavgm": compressed,
        "dfedsam-mgs": {**gossip, "repeats": 2},
        "dpsgd": gossip,
        "clipped-gossip": {**gossip, "radius": 0.001},
        "gossip-diloco": {**rho, **prox, "outer_lr": 0.3, "outer_momentum": 0.5},
        "osgp": {**gossip, "tau": 2},
        "qg-dsgdm": {**unrelaxed, "theta": 0.5},
    }
    for names, keys in kinds.items():
        for kind in names.split():
            yield from table("algorithm", kind=kind, **keys)
    corrected = (
        "afedpd afedpdsam fedadmm fedcm feddyn fedgamma fedlada fedlesam-d fedlesam-s fedpd fedsmoo fedspeed mofedsam "
        "qfedavg scaffold"
    )
    for kind in corrected.split():
        yield from table("algorithm", kind=kind, weighting="uniform")
    yield from table("algorithm", FEDERATED, kind="fedslr", weighting="uniform")
    yield from table("algorithm", {"topology.kind": "path"}, kind="relaysgd", **unrelaxed)
    yield Case("algorithm.form", "awc", {"local.steps": 1, "algorithm.kind": "dpsgd"}, fails=True)
    yield Case("algorithm.program", {}, {"algorithm": {"kind": "own", "rule": "rules.py:Near"}}, when="rule")
    for case in updates():
        if case.key.startswith("compression.") and case.key != "compression.feedback":
            compressor = merged(case.given).get("compression", {"kind": "int4"})
            given = {"algorithm": {"kind": "choco-sgd", "compressor": compressor}}
            key = case.key.replace("compression", "algorithm.compressor")
            yield Case(key, case.value, given, when="gossip")
    for kind in "gradient-tracking", "push-diging", "qg-dsgdm", "relaysgd":
        for key in ["relax"] if kind in ("qg-dsgdm", "relaysgd") else gossip:
            given = {"algorithm.kind": kind, "topology.kind": "path", "topology.weighting": "peers"}
            yield Case(f"algorithm.{key}", 0.5, given, when="unsupported")
    for key in "momentum", "relax":
        yield Case(f"algorithm.{key}", 0.5, {"algorithm.kind": "gossip-diloco"}, when="unsupported")
    personal = {"lambda": 0.9, "personal_epochs": 2, "personal_steps": 1, "personal_lr": 0.3}
    yield from table("algorithm", FEDERATED, kind="ditto", base="fedprox", **personal)
    yield from table(
        "algorithm", FEDERATED, kind="fedslr", prox=0.5, rank_threshold=0.01, sparse_threshold=0.1, sparse_epochs=2
    )
    yield Case(
        "algorithm.personal_epochs", 2, {**FEDERATED, "algorithm": {"kind": "ditto", "personal_steps": 1}}, when="steps"
    )
    yield Case("algorithm.alpha", 0.5, {"algorithm": {"kind": "fedspeed", "form": "paper"}})
    yield Case("algorithm.alpha", 0.5, {"algorithm": {"kind": "fedspeed"}}, when="code-form")
    yield Case("algorithm.kind", "fedprox")
    yield Case("algorithm.kind", "dfedsam", when="gossip")
    yield from table("algorithm", kind="own", rule=("rules.py:Near", "rules.py:Far"))
    for name, given in {
        "median": {"combiner.kind": "median"},
        "central-noise": CENTRAL,
        "dp-sgd": RECORDS,
        "async": {"async": {"kind": "fedbuff", "buffer_size": 2}},
    }.items():
        yield Case(
            "algorithm.weighting",
            "examples",
            {**given, "algorithm": {"kind": "fedavg", "weighting": "uniform"}},
            when=name,
        )


def local():
    yield from table(
        "local", epochs=2, steps=1, batch=7, accumulate=3, lr=0.2, lr_decay=0.5, warmup=2, weight_decay=0.1, clip=0.01
    )
    yield Case("local.epochs", 2, {"local.steps": 2}, when="steps")
    yield Case("local.clip_mode", "compat", {"local.clip": 0.01, "algorithm.kind": "feddyn"})
    yield Case("local.clip_mode", "compat", when="no-clip")
    for key, value in {
        "batch": 7,
        "accumulate": 3,
        "clip": 0.0001,
        "growth": {"kind": "linear", "add": 2, "max": 99},
    }.items():
        yield Case(f"local.{key}", value, RECORDS, when="dp-sgd")
    yield Case("local.growth.kind", "linear", also={"local.growth.add": 2, "local.growth.max": 99})
    yield from table("local.growth", kind="step", every=(1, 2), factor=(1.5, 2.0), max=(99, 11))
    yield from table("local.growth", kind="linear", every=2, add=(2, 3), max=(99, 11))
    yield Case("local.schedule.kind", "inverse-root")
    yield from table("local.schedule", kind="exponential", decay=(0.5, 0.9))
    yield from table("local.schedule", kind="step", every=(1, 2), factor=(0.5, 0.9))
    yield from table("local.schedule", kind="inverse", rate=(1.0, 2.0))
    yield from table("local.schedule", kind="polynomial", power=(1.0, 2.0))
    yield from table("local.schedule", kind="cosine", floor=0.5)
    yield Case("local.optimizer.kind", "adam")
    yield from table("local.optimizer", kind="sgd", momentum=(0.5, 0.9), nesterov=True)
    for kind in "adam", "adamw":
        yield from table("local.optimizer", kind=kind, beta1=0.5, beta2=0.5, epsilon=0.1)
    yield from table("local.estimate", {"local.estimate": {}}, draws=2, reach=0.5, law="segmented")


def cohort():
    yield from table("cohort", workers=["*1", "*2"], fraction=0.5, size=2)
    yield Case("cohort.population", CLIENTS + 1, CENTRAL, fails=True)
    yield Case("cohort.population", CLIENTS, when="no-privacy")
    yield Case("cohort.min_updates", CLIENTS + 1, fails=True)
    yield Case("cohort.min_workers", CLIENTS + 1, fails=True)
    yield Case("cohort.deadline_s", 1, {"stragglers": {"fraction": 0.5, "slowdown": 1000.0}}, when="stragglers")
    late, lost = (
        "the_deadline_closes_a_round_with_enough_updates_and_names_late_workers",
        "a_lost_worker_is_awaited_and_then_dropped",
    )
    simulated = "training-simulator", "custom-simulator"
    yield Case(
        "cohort.deadline_s", 300, shown_by=MACHINE + late, shown_in=TRAINING + ANALYSES + EVALUATIONS + simulated
    )
    restart = "tests/tests/network/peers/mod.rs::a_restart_within_the_rejoin_time_changes_no_model"
    yield Case(
        "cohort.rejoin_s", 9, shown_by=f"{MACHINE}{lost} {restart}", shown_in=TRAINING + ANALYSES + EVALUATIONS + PEERS
    )
    every = "a_run_that_requires_all_sites_waits_for_the_last_approval"
    yield Case(
        "cohort.require_all",
        True,
        shown_by="python/tests/evaluation/test_summary.py::test_" + every,
        shown_in=(*TRAINING, *ANALYSES, *EVALUATIONS, *simulated, "analysis-simulator"),
    )
    given = {"cohort.size": 2}
    yield Case("cohort.sampler.kind", "size-weighted", given)
    yield Case("cohort.sampler.kind", "size-weighted", when="everyone")
    yield Case(
        "cohort.sampler.probability",
        0.7,
        {"cohort.sampler": {"kind": "poisson", "probability": 1.0}},
        when="unsupported",
    )
    yield from table("cohort.sampler", given, kind="power-of-choice", candidates=(2, 4))
    given = {**given, "rounds": 8, "data.partition": {"kind": "dirichlet", "alpha": 0.5, "replacement": True}}
    given = {**given, "seed": 7, "data.partition": {"kind": "dirichlet", "alpha": 1.0}}
    yield from table("cohort.sampler", given, kind="diverse", candidates=(4, 2), method="multinoulli", quotas="label")


def evaluation():
    yield from table("evaluation", every=2, central=False, tuned=1, held_out_clients=0.3, best="loss")
    yield Case("evaluation.federated", True, {"evaluation.federated": False})
    yield Case("evaluation.only", True, {**FEDERATED, "rounds": 1, "evaluation.only": False})
    yield from table("evaluation", FEDERATED, details=True, matched=True)
    yield Case("evaluation.federated", True, {"evaluation.every": 0}, when="never")
    noised = {**RECORDS, **FEDERATED, "local.batch": None, "privacy.noise_multiplier": 0.1}
    yield from table("evaluation", noised, budget_share=0.4, bounds={"loss": [0, 1]})
    yield Case("evaluation.classes", 19, {**noised, "evaluation.details": True}, fails=True)
    waits = MACHINE + "federated_evaluation_sums_reports_and_does_not_wait_for_ever"
    yield Case("evaluation.deadline_s", 99, FEDERATED, shown_by=waits, shown_in=TRAINING + EVALUATIONS)
    yield Case("evaluation.deadline_s", 99, {"evaluation.federated": False}, when="not-federated")
    yield from table("evaluation.best", FEDERATED, metric=("loss", "accuracy"), goal="max")
    yield from table(
        "evaluation.stop", {**FEDERATED, "rounds": 4, "evaluation.best": "loss"}, after=(1, 2), by=(99.0, 0.0)
    )
    yield from table("average.ema", decay=(0.5, 0.9), start=1)
    yield from table("average.swa", start=(0, 1), every=2)


def updates():
    crashes = (
        "tests/tests/all/unlearning.rs::unlearning_a_late_worker_retrains_from_the_last_checkpoint_despite_crashes"
    )
    yield Case("history.every", 1, shown_by=crashes, shown_in=TRAINING)
    yield Case("vetting.max_norm", 1e-9, fails=True)
    yield Case("vetting.max_norm", 1e-9, CENTRAL, when="central-noise")
    yield Case("vetting.max_norm", 1e-9, {"secure": {}}, when="secure")
    faults = "tests/tests/all/relay.rs::updates_that_a_relay_refuses_lead_to_quarantine"
    yield Case("vetting.quarantine_after", 1, shown_by=faults, shown_in=TRAINING)
    given = {"vetting.max_norm": 50.0, "attack": {"kind": "scaled", "factor": 1e5, "fraction": 0.25}}
    yield Case("vetting.quarantine_after", 1, given, when="attack")
    yield Case("personal.tensors", ["*.bias"])
    given = {"personal.tensors": ["*.bias"]}
    yield Case("personal.order", "alternate", given)
    yield Case("personal.lr", 0.3, given, when="joint")
    given = {**given, "personal.order": "alternate"}
    yield from table("personal", given, epochs=2, steps=1, lr=0.3, momentum=0.5)
    yield Case("personal.epochs", 2, {**given, "personal.steps": 1}, when="steps")

    yield Case("compression.kind", "bf16")
    yield Case("compression.feedback", False, {"compression.kind": "int4"})
    yield Case("compression.feedback", False, {"compression.kind": "bf16"}, when="gossip")
    yield Case("compression.feedback", True, {"compression.kind": "none"}, when="lossless")
    for kind in "int8", "int4", "sign":
        yield from table("compression", kind=kind, block=4)
    yield from table("compression", kind="top-k", ratio=(0.2, 0.5))
    yield from table("compression", kind="random-k", ratio=(0.2, 0.5), unbiased=True)
    yield from table("compression", kind="n-of-m", keep=(1, 2), group=(4, 8))
    yield from table("compression", kind="low-rank", rank=(1, 2))
    yield Case("download.kind", "int8")

    yield Case("combiner.kind", "median")
    yield from table("combiner", kind="norm-bounded", bound=(0.01, 0.02))
    yield from table("combiner", kind="trimmed-mean", trim=(0.0, 0.3))
    for kind in "krum", "multi-krum", "bulyan":
        yield Case(
            "combiner.byzantine", 1, {"combiner": {"kind": kind, "byzantine": 0}, "cohort.min_updates": 3}, fails=True
        )
    yield Case("combiner.keep", 2, {"combiner": {"kind": "multi-krum", "byzantine": 0}, "cohort.min_updates": 3})
    yield from table("combiner", kind="geometric-median", iterations=1, smoothing=9.0)
    yield from table("combiner", kind="centred-clipping", radius=(0.01, 0.02), iterations=1)

    narrow = {"secure.range": 8.0, "secure.weight": 1000}
    yield Case("secure", {})
    yield Case("secure.bits", 32, {"secure": {}}, also=narrow)
    yield from table("secure", {"secure.bits": 32, **narrow}, range=64.0, weight=10)


def simulated_faults():
    yield from table("attack", kind=("label-flip", "alie"), fraction=(0.25, 0.5))
    for kind, key in {"sign-flip": "scale", "scaled": "factor", "alie": "z", "inner-product": "epsilon"}.items():
        yield Case(f"attack.{key}", 3.0, {"attack": {"kind": kind, "fraction": 0.25, key: 2.0}})
    yield from table("stragglers", fraction=(1.0, 0.0), slowdown=(5.0, 9.0), sigma=1.0)
    yield Case("stragglers.slowdown", 5.0, when="no-fraction")
    yield Case("stragglers.fraction", 0.5, when="no-slowdown")


CENTRAL = {"privacy": privacy("central_gaussian"), "cohort.population": CLIENTS}
RECORDS = {"privacy": privacy("dp_sgd"), "local.steps": 2, "data.schema": SCHEMA}


def differential_privacy():
    at_worker = {"privacy": privacy("local_gaussian")}
    yield Case("privacy.unit", "record", CENTRAL, fails=True)
    yield from table("privacy", CENTRAL, adjacency="replace_one", mechanism="central_discrete_gaussian")
    common = {"clip_norm": 0.2, "noise_multiplier": 3.0, "delta": 1e-7}
    for name, given in {"": CENTRAL, "local": at_worker, "dp-sgd": RECORDS}.items():
        yield from (Case(f"privacy.{key}", value, given, when=name) for key, value in common.items())
        yield Case("privacy.epsilon", 1.0, given, {"privacy.noise_multiplier": None}, when=name)
        yield Case("privacy.run_epsilon", 1.0, given, {"privacy.noise_multiplier": None}, when=name)
        yield Case("privacy.clipping", "per_layer", {**given, "model": {"kind": "mlp", "hidden": [3]}}, when=name)
    for key, value in {"accountant": "rdp", "stop": "filter"}.items():
        yield Case(f"privacy.{key}", value, {**CENTRAL, "privacy.noise_multiplier": None, "privacy.epsilon": 3.0})
        yield Case(f"privacy.{key}", value, CENTRAL, when="fixed-noise")
    for key, value in {"epsilon": 2.0, "delta": 1e-7, "adjacency": "replace_one"}.items():
        yield Case(f"privacy.{key}", value, {"privacy": {"epsilon": 9.0, "delta": 1e-5}}, when="analysis")
    yield Case("privacy.run_epsilon", 2.0, {"privacy": {"run_epsilon": 9.0, "delta": 1e-5}}, when="analysis")
    yield Case("privacy.hidden_state", True, at_worker, when="local")
    shares = {**CENTRAL, "privacy": privacy("skellam"), "cohort.min_updates": CLIENTS}
    yield from table("privacy", shares, least_shares=3)
    yield Case("privacy.modulus_bits", 8, {**shares, "privacy.noise_multiplier": 50.0}, fails=True)
    yield Case("privacy.modulus_bits", 16, CENTRAL, when="no-shares")
    yield Case("privacy.rows_per_person", 3, {"privacy": {"epsilon": 9.0, "delta": 1e-5}}, when="analysis")
    yield Case("privacy.survey", True, {"privacy": {"epsilon": 9.0, "delta": 1e-5}}, when="analysis")
    yield Case("privacy.rows_per_person", 3, at_worker, when="local")

    yield Case("privacy.sampling.kind", "poisson", CENTRAL, {"privacy.sampling.rate": 0.5})
    yield from table("privacy.sampling", CENTRAL, kind="poisson", rate=(0.5, 0.9))
    truncated = {"kind": "truncated_poisson", "rate": 0.5, "population": CLIENTS, "most": 3}
    fixed = {"kind": "fixed_size", "population": CLIENTS, "sample": 3}
    for sampling, adjacency, keys in (
        (truncated, "zero_out", {"rate": 0.9, "most": 2}),
        (fixed, "replace_one", {"sample": 2}),
    ):
        given = {**CENTRAL, "privacy.sampling": sampling, "privacy.adjacency": adjacency}
        for key, value in {**keys, "population": CLIENTS + 1}.items():
            yield Case(f"privacy.sampling.{key}", value, given, when="unsupported")

    given = {**CENTRAL, "privacy": privacy("dp_ftrl"), "cohort.size": 1}
    yield from table("privacy.participation", given, most=1, separation=2)
    yield Case(
        "privacy.strategy.kind", "tree", {**given, "privacy.participation.most": 1}, {"privacy.strategy.factor": None}
    )
    factor = "privacy.strategy.factor"
    yield Case(f"{factor}.kind", "banded", given, {f"{factor}.coefficients": [1.0]})
    yield from table(factor, given, kind="banded", coefficients=([1.0, 0.5], [1.0, 0.1]))
    yield from table(factor, given, kind="buffered", weights=([0.5], [0.1]), decays=([0.5], [0.1]))
    yield from table(
        "privacy.adaptive_clipping", CENTRAL, quantile=(0.5, 0.9), learning_rate=(0.2, 0.5), count_noise=(2.0, 3.0)
    )
    yield from table("privacy.metrics", CENTRAL, budget_share=(0.5, 0.9), loss_bound=(0.1, 5.0))


def asynchronous():
    given, common = {"rounds": 8}, {"concurrency": 2, "max_staleness": 0}
    yield Case("async.kind", "fedasync")
    yield from table("async", given, kind="fedbuff", buffer_size=(2, 3), **common)
    yield from table("async", given, kind="fedasync", alpha=0.2, **common)
    yield Case("async.staleness.kind", "constant", {**given, "async": {"kind": "fedbuff", "buffer_size": 2}})
    given = {**given, "async.kind": "fedasync"}
    yield from table("async.staleness", given, kind="polynomial", exponent=2.0)
    yield from table("async.staleness", given, kind="hinge", a=(1.0, 2.0), b=(0, 1))


def topology():
    yield from table("topology", weighting="examples")
    yield Case("topology.kind", "full")
    yield Case("topology.nodes", CLIENTS - 1)
    yield Case("topology.w_min", 0.9, {"topology.kind": "broadcast-hub", "algorithm.kind": "sgp"})
    yield Case("topology.w_min", 0.9, when="symmetric")
    yield Case("topology.lag", 3, when="synchronous")
    pace = "gossip/tests/all/mass.rs::losing_half_of_all_messages_only_slows_convergence"
    deadlines = "gossip/tests/all/rounds.rs::symmetric_mode_keeps_the_sum_of_the_models_under_loss_and_deadlines"
    kills = "cli/tests/all/peers.rs::peers_survive_kills_keep_their_mass_and_end_together"
    push = {"algorithm.kind": "sgp"}
    yield Case("topology.barrier", "asynchronous", push, shown_by=pace, shown_in=PEERS)
    yield Case("topology.lag", 3, {**push, "topology.barrier": "bounded"}, shown_by=pace, shown_in=PEERS)
    shared = "python/tests/peers/test_exact_sums.py::test_private_peers_weight_by_size_and_share_one_noised_evaluation"
    yield Case("evaluation.share_scores", True, shown_by=shared, shown_in=(*PEERS, "gossip-simulator"))
    yield Case("topology.retry_ms", 500, shown_by=pace, shown_in=PEERS)
    yield Case("topology.deadline_s", 99.0, shown_by=deadlines, shown_in=PEERS)
    yield Case("topology.evict_after_s", 99.0, shown_by=kills, shown_in=PEERS)

    ring = [[i, (i + 1) % CLIENTS] for i in range(CLIENTS)]
    for kind, given, keys in [
        ("base-graph", {}, {"degree": 3}),
        ("edges", {"topology.edges": [*ring, [0, 2]]}, {"edges": ring, "directed": False, "weights": "sinkhorn"}),
        ("erdos-renyi", {}, {"probability": 1.0}),
        ("grid", {}, {"rows": 1}),
        ("torus", {}, {"rows": 1}),
        ("k-peer-exponential", {}, {"peers": 1}),
        ("random-k-out", {}, {"degree": 1, "ring": False, "redraw": True}),
        ("random-pair", {}, {"matching": True}),
    ]:
        yield from table("topology", {**push, "topology.kind": kind, **given}, **keys)


SECTIONS = top_level, model, analysis, data, schema, algorithm, local, cohort, evaluation, updates
SECTIONS += simulated_faults, differential_privacy, asynchronous, topology, refits
CASES = [case for section in SECTIONS for case in section()]
