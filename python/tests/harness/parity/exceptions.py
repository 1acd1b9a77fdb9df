"""The routes on which a scenario has other warning codes, and why. An entry that no longer applies fails the test."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from harness.parity.routes import COORDINATORS, PEERS, SIMULATOR
from harness.parity.scenarios import SCENARIOS


@dataclass(frozen=True)
class Difference:
    """How some routes differ from the codes of some scenarios."""

    scenarios: Sequence[str]
    routes: Sequence[str]
    reason: str
    lacks: set[str] = field(default_factory=set)
    adds: set[str] = field(default_factory=set)
    is_unchecked: bool = False
    """Whether the codes are lacking because a check could not run. The summary must then say so."""
    refusal: str | None = None
    """A regular expression for the error that these routes give instead of a summary."""
    cannot_run: bool = False
    """Whether the scenario cannot even be set up on these routes."""


DIFFERENCES = [
    # What a route prevents instead of reporting it.
    Difference(
        ["other-class-numbers", "other-frozen-layers"],
        COORDINATORS,
        "The run records the hashes of the site that gave the initial weights. A site with others declines to train.",
        lacks={"setup_mismatch"},
        adds={"sites_missing"},
    ),
    # What cannot happen on a route.
    Difference(
        ["other-code", "other-class-numbers", "other-frozen-layers"],
        [SIMULATOR],
        "All simulated sites run one script.",
        lacks={"setup_mismatch"},
    ),
    Difference(["absent-site"], [SIMULATOR], "A simulated site is always present.", lacks={"sites_missing"}),
    Difference(
        ["evaluation-without-a-site"],
        [SIMULATOR],
        "The simulator has no runs that only evaluate.",
        refusal="evaluation.only: this setting is for real workers",
    ),
    Difference(
        ["cancelled"],
        [SIMULATOR, *PEERS],
        "Only a coordinator's run can be cancelled. A stopped simulation or peer has no result, and resumes.",
        cannot_run=True,
    ),
    Difference(
        ["void-masked-round", "reversed-number-under-masks"],
        PEERS,
        "Peers have no masks.",
        refusal="secure: this setting belongs to",
    ),
    Difference(["krum"], PEERS, "Peers have no Krum.", refusal="the `krum` combiner belongs to"),
    Difference(
        [name for name, scenario in SCENARIOS.items() if "analysis" in scenario.run],
        PEERS,
        "Peers run no analyses.",
        refusal="regressions and boosted trees need a coordinator",
    ),
]
