"""Keys that Starling uses although a scenario shows neither an effect nor a report."""

import re

# Patterns for the case and for the scenario.
EXCEPTIONS = [
    # These names select a worker's model and data. In a simulation, `--model` supplies both.
    (r"model\.name-external", r".*-simulator"),
    (r"data\.name", r"custom-simulator"),
    # These concern site owners. `init run` writes a file that is both simulated and submitted.
    (r"purpose|share_result|prefer_secure", r".*-simulator"),
    # An analysis scales its sums with these values, which affects only their rounding.
    (r"data\.schema\.columns\.0\.(mean|std|range)-number", r"analysis-.*"),
    # Sums are exact, so neither masks nor the random split among the sites change the result.
    (r"secure|seed", r"analysis-simulator"),
    # Recomputed activations are identical, so only memory and time change.
    (r"model\.activation_checkpointing-.*", r".*"),
    # Starling generates this key from `algorithm.rule`.
    (r"algorithm\.program-own-rule", r".*"),
    # No update is rejected here. The case with an attack shows the effect.
    (r"vetting\.quarantine_after", r".*-(simulator|peer)"),
    # Simulated peers always report details. Real ones add them to the final result, as `test_peer_recovery.py` shows.
    (r"evaluation\.details.*", r"gossip-.*"),
    # No trainer is stuck here. `test_peer_recovery.py` shows the effect.
    (r"cohort\.deadline_s", r"gossip-peer"),
    # The simulator refuses both files, but only the model can tell whether it needs a partition.
    (r"data\.partition_seed-no-partition", r"custom-simulator"),
    # For a custom model, this name only selects the ledger of a private run.
    (r"data\.name", r"custom-(coordinator|relay)"),
    # The coordinator cannot evaluate a custom model, and `run submit` notes that nothing is evaluated.
    (r"evaluation\.(every|central)", r"custom-(coordinator|relay)"),
    # This model returns no scores, which is known only once it runs. The run then raises an alert.
    (r"evaluation\.details", r"custom-.*"),
    # The quotas do not bind for this model's labels. The built-in model shows their effect.
    (r"cohort\.sampler\.quotas-diverse", r"custom-simulator"),
    # Secret noise hides the effect, and private peers cannot be simulated.
    (r"privacy\.(clip_norm|clipping)-local", r"gossip-peer"),
]


def is_excepted(case, kind, target):
    return any(re.fullmatch(name, str(case)) and re.fullmatch(place, f"{kind}-{target}") for name, place in EXCEPTIONS)
