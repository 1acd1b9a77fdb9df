"""Runs the snippets of the tutorials and the README, and checks the documentation's links, paths and names.

In a tutorial, a Python, Rust or TOML block starts with a comment that names its file. The shell blocks run in order in
one shell, and each text block shows output of the commands before it. A link to a shared step stands for that step's
blocks.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path
from urllib.parse import unquote

import pytest

from harness.paths import ROOT
from harness.processes import PATIENCE, Processes, free_addresses
from harness.settings import privacy, write_toml

DOCS = ROOT / "docs"
READMES = [ROOT / folder / "README.md" for folder in ("gossip", "python", "tests/fuzz")]
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *READMES])
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)

# Tutorials that a Rust test runs. This file runs all others, including any that are added later.
RUN_BY_RUST = {"research.md": "cli/tests/all/research.rs"}
CANDLE = "candle.md"
TUTORIALS = sorted({page.name for page in (DOCS / "tutorials").glob("*.md")} - {*RUN_BY_RUST, CANDLE})

SHARED_SETUP = "[Start a local coordinator](local-coordinator.md)"
SHARED_FEDERATION = "[Train in a local federation](pytorch.md#train-in-a-federation)"

# Guides whose first commands start from a generated file, and print the same in every run.
GUIDES = ["decentralised", "enabling-secure-aggregation", "evaluation", "simulation", "site-policy", "training"]

# Standard names of features that readers search for.
SEARCH_TERMS = [
    "classification",
    "fault tolerance",
    "hyperparameter",
    "inference",
    "missing value",
    "non-IID",
    "personalisation",
    "threat model",
    "timeout",
    "unlearning",
]

# The binary and the package under test replace the ones that a reader installs.
PRELUDE = f"""
cargo() {{ [ "$1" = install ]; }}
pip() {{ [ "$1" = install ]; }}
python() {{ "{sys.executable}" "$@"; }}
PATH="${{PATH%%:*}}:{Path(sys.executable).parent}:$PATH"
"""


def blocks(page):
    """Returns the language and text of each fenced block."""
    return FENCE.findall(page.read_text())


def assert_shown(shown, output):
    """Checks that the output has each line of a text block. Digests and decimal numbers may differ between CPUs."""
    for line in shown.splitlines():
        pattern = re.sub(r"[0-9a-f]{12,}|\d+\\\.\d+", "[0-9a-f.]+", re.escape(line)).replace("…", ".*")
        assert re.search(pattern, output), f"the page shows `{line}`, but the commands printed:\n{output}"


def section(page, first, last):
    """Returns a page's text from one heading up to another."""
    text = page.read_text()
    return text[text.index(f"# {first}\n") : text.index(f"# {last}\n")]


def run_tutorial(name, program, folder, prelude=PRELUDE, patience=PATIENCE, page=None):
    """Runs a tutorial, or the text in `page`, on free ports, checks the output that it shows, and returns the log."""
    address, *peers = free_addresses(5)

    def on_free_ports(text):
        text = re.sub(r"127\.0\.0\.1:710([1-4])", lambda port: peers[int(port[1]) - 1], text)
        return re.sub(r"127\.0\.0\.1:(8080|7082)", "127.0.0.1:0", text.replace("127.0.0.1:7077", address))

    samples = shutil.copytree(ROOT / "deploy/samples", folder / "deploy/samples")
    for sample in samples.glob("*.toml"):
        sample.write_text(on_free_ports(sample.read_text()))
    commands, shown = [], []
    setup = (DOCS / "tutorials/local-coordinator.md").read_text()
    federation = section(DOCS / "tutorials/pytorch.md", "Train in a federation", "Load the trained model")
    page = page or (DOCS / "tutorials" / name).read_text()
    for language, text in FENCE.findall(
        page.replace(SHARED_SETUP, setup).replace(SHARED_FEDERATION, "\n" + federation)
    ):
        if language == "sh":
            commands.append(on_free_ports(text))
        elif language == "text":
            shown.append(text)
        elif language == "rust":
            header, _, source = text.partition("\n")
            commands.append(f"cat > {header.removeprefix('// ')} <<'END'\n{source}END\n")
        else:
            file = re.match(r"# ([\w/-]+\.(?:py|toml))\n", text)
            assert file, f"{name} has a block that this test cannot run; start it with `# FILE`:\n{text}"
            (folder / file[1]).parent.mkdir(parents=True, exist_ok=True)
            (folder / file[1]).write_text(on_free_ports(text))
    assert commands, f"{name} has no commands to run"
    with Processes(folder, program) as processes:
        script = prelude + "".join(commands)
        shell = processes.start("tutorial", "bash", "-euc", script, STARLING_COORDINATOR=f"https://{address}")
        assert shell.wait(patience) == 0
        output = processes.log("tutorial")
    assert_shown("".join(shown), output)
    return output


@pytest.mark.parametrize("name", TUTORIALS)
@pytest.mark.long
def test_a_tutorial_runs_and_prints_what_it_shows(name, program, tmp_path):
    output = run_tutorial(name, program, tmp_path)
    accuracies = [float(value) for value in re.findall(r"^accuracy[ \w]*: ([\d.]+)$", output, re.MULTILINE)]
    assert all(accuracy > 0.9 for accuracy in accuracies)


@pytest.mark.long
def test_the_candle_tutorial_runs_with_the_example_of_the_workspace(program, candle_example, tmp_path):
    example = ROOT / "crates/starling-candle/examples/readmissions"
    shown = {text for language, text in blocks(DOCS / "tutorials" / CANDLE) if language == "rust"}
    assert shown == {f"// src/{file.name}\n{file.read_text()}" for file in example.iterdir()}
    prelude = f"""
    CLONE=$PWD
    cargo() {{
      case $1 in
        new) mkdir -p "$2/src" "$2/target/release" ;;
        build) ln -sf "{candle_example}" target/release ;;
      esac
    }}
    """
    run_tutorial(CANDLE, program, tmp_path, prelude)


@pytest.mark.nightly
def test_the_candle_tutorial_builds_outside_the_workspace(program, tmp_path):
    """Cargo reads only commits from a Git URL, so the working tree is committed to a new repository."""
    prelude = f"""
    CLONE=$PWD/clone
    git init --quiet "$CLONE"
    git -C "{ROOT}" ls-files -z | tar -C "{ROOT}" --null --ignore-failed-read -cT - | tar -xC "$CLONE"
    git -C "$CLONE" add --all
    git -C "$CLONE" -c user.name=test -c user.email=test@example.org commit --quiet --message Test
    unset CARGO_TARGET_DIR
    cargo() {{
      case "$*" in
        install*) ;;
        *"--features cuda") "{ROOT}/tests/cuda-toolkit.sh" cargo "$@" ;;
        *) command cargo "$@" ;;
      esac
    }}
    """
    run_tutorial(CANDLE, program, tmp_path, prelude, patience=2 * 3600)
    assert b"libcuda.so" in (tmp_path / "readmissions/target/release/readmissions").read_bytes()


@pytest.mark.long
def test_the_guide_to_using_a_model_runs_and_its_image_model_agrees_with_predict(processes, program, tmp_path):
    import numpy as np
    from PIL import Image

    folder, rng = tmp_path / "guide", np.random.default_rng(0)
    for name, colour in {"daisy": (200, 190, 170), "rose": (210, 170, 170)}.items():
        (folder / "photos" / name).mkdir(parents=True)
        for index in range(20):
            pixels = rng.normal(colour, 30, (6, 8, 3)).clip(0, 255).astype("uint8")
            Image.fromarray(pixels).resize((64, 48)).save(folder / f"photos/{name}/{index}.png")
    run_tutorial("../guides/using-a-model.md", program, folder)
    (expected,) = processes.query("predict", folder / "cnn/model.safetensors", "--data", folder / "photos/daisy/0.png")
    assert json.loads((folder / "daisy.json").read_text()) == pytest.approx(expected["probabilities"], abs=2e-3)


@pytest.mark.parametrize("name", GUIDES)
def test_a_guide_starts_from_a_generated_file_and_prints_what_it_shows(name, program, tmp_path):
    first = blocks(DOCS / f"guides/{name}.md")[:2]
    assert [language for language, _ in first] == ["sh", "text"] and "starling init " in first[0][1]
    run_tutorial(name, program, tmp_path, page="".join(f"```{language}\n{text}```\n" for language, text in first))


def test_every_tutorial_is_run_by_a_test():
    for name, test in RUN_BY_RUST.items():
        assert f"docs/tutorials/{name}" in (ROOT / test).read_text()
        assert {language for language, _ in blocks(DOCS / "tutorials" / name)} <= {"sh", "toml", "latex"}
    pages = {page.relative_to(DOCS / "tutorials").as_posix() for page in (DOCS / "tutorials").rglob("*.md")}
    assert pages == {*TUTORIALS, *RUN_BY_RUST, CANDLE}


@pytest.mark.long
def test_the_path_of_the_readme_prints_what_it_shows(program, tmp_path):
    page = section(ROOT / "README.md", "From tables to a model", "Comparison with Flower and NVIDIA FLARE")
    variants = "".join(
        f"starling simulate {name}.toml --data readmissions --out {name}\n" for name in ("private", "peers")
    )
    output = run_tutorial("README.md", program, tmp_path, page=f"{page}\n```sh\n{variants}```\n")
    assert "finished: " in output and ",prediction,p(no),p(yes)" in output
    assert "ε = 2.88" in output and (tmp_path / "example/private/model.json").is_file()
    simulated, between_peers = re.findall(r"^digest +(\w+)$", output, re.MULTILINE)
    assert simulated == between_peers
    losses = re.findall(r"^loss +[\d.]+ +([\d.]+) +([\d.]+) ", output, re.MULTILINE)
    assert len(losses) == 3 and all(abs(float(federated) - float(pooled)) < 0.01 for federated, pooled in losses)
    assert re.search(r"^village.*\nauroc .* federated$", output, re.MULTILINE), "the example shows no benefit"
    report = (tmp_path / "example/starling-simulation/report.html").read_text()
    assert report.count('class="roc"') == 1 and "Yes. The federated model has a better auroc" in report
    assert "which had the best loss" in report and "</i>accuracy<" not in report, "a curve is drawn twice"


def test_the_generator_reproduces_the_sample_of_the_readme(tmp_path):
    samples = ROOT / "deploy/samples"
    subprocess.run([sys.executable, samples / "readmissions.py", tmp_path], check=True)
    stored, written = (
        {file.relative_to(folder): file.read_bytes() for file in folder.rglob("*.csv") if "readmissions" in str(file)}
        for folder in (samples, tmp_path)
    )
    assert len(stored) == 4 and stored == written


def readme_commands(word):
    """Returns the README's shell commands that contain a word, without their comments."""
    lines = "".join(text for language, text in blocks(ROOT / "README.md") if language == "sh").splitlines()
    return [line.partition(" #")[0].strip() for line in lines if word in line]


def test_the_readme_has_under_1000_words():
    assert len((ROOT / "README.md").read_text().split()) < 1000


def test_the_cluster_example_of_the_readme_follows_the_compose_file():
    header = (ROOT / "deploy/docker-compose.yml").read_text()
    assert [command in header for command in readme_commands("docker compose")] == [True] * 3


def anchors(page):
    """Returns the anchors that GitHub generates for the headings of a page."""
    found = set()
    for heading in re.findall(r"^#+ (.*)", FENCE.sub("", page.read_text()), re.MULTILINE):
        text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading)
        anchor = slug = re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")
        repeats = 0
        while anchor in found:
            repeats += 1
            anchor = f"{slug}-{repeats}"
        found.add(anchor)
    return found


def relative_links(page):
    """Yields the file and the anchor of each relative link outside code."""
    prose = re.sub(r"`[^`\n]*`", "", FENCE.sub("", page.read_text()))
    for link in re.findall(r"\]\(([^)\s]+)\)", prose):
        if not re.match(r"[a-z]+:", link):
            path, _, anchor = unquote(link).partition("#")
            yield Path(os.path.normpath(page.parent / path)) if path else page, anchor


def test_relative_links_and_anchors_resolve():
    broken = [
        f"{page.relative_to(ROOT)}: {os.path.relpath(target, ROOT)}#{anchor}"
        for page in PAGES
        for target, anchor in relative_links(page)
        if not target.exists() or (anchor and target.suffix == ".md" and anchor not in anchors(target))
    ]
    assert not broken, "\n".join(broken)


def test_the_index_lists_every_page():
    index = DOCS / "README.md"
    listed = {target for target, _ in relative_links(index)}
    assert set(DOCS.rglob("*.md")) - listed - {index} == {DOCS / "SUMMARY.md"}


def test_no_two_pages_share_a_file_name():
    names = Counter(page.name for page in DOCS.rglob("*.md") if page.name != "README.md")
    assert [name for name, count in names.items() if count > 1] == []


def test_source_paths_exist():
    """Checks paths in backticks. A path with an upper-case word, such as `NAME`, is a placeholder."""
    path = re.compile(
        r"`((?:cli|coordinator|crates|deploy|docs|gossip|privacy|proto|python|tests|worker)/[a-z\d_./-]+)`"
    )
    missing = [
        f"{page.relative_to(ROOT)}: {name}"
        for page in PAGES
        for name in path.findall(page.read_text())
        # Integration tests are also named relative to their crate.
        if not any((folder / name).exists() for folder in (ROOT, page.parent, ROOT / "cli"))
    ]
    assert not missing, "\n".join(missing)


def test_rust_names_in_the_developer_pages_exist():
    """Checks types and constants."""
    folders = ("cli", "coordinator", "crates", "gossip", "peer", "privacy", "proto", "simulation", "site")
    folders += ("tests/src", "worker")
    sources = [file for folder in folders for file in (ROOT / folder).rglob("*.rs")]
    definition = re.compile(r"\b(?:struct|enum|trait|const|static) ([A-Z]\w+)")
    defined = {name for file in sources for name in definition.findall(file.read_text())} | {
        "Default",
        "From",
        "Option",
    }
    for page in (DOCS / "concepts/architecture.md", DOCS / "development/extending.md"):
        assert set(re.findall(r"`([A-Z]\w+)`", page.read_text())) - defined == set(), page.name


@pytest.mark.parametrize("term", SEARCH_TERMS)
def test_a_search_for_a_standard_term_finds_it_in_the_index(term):
    assert term.lower() in (DOCS / "README.md").read_text().lower()


def test_no_benchmark_is_marked_as_unreliable():
    assert not re.search(r"\bbusy\b|not measured", (DOCS / "reference/benchmarks.md").read_text(), re.IGNORECASE)


def pages_matching(pattern):
    return [page.relative_to(ROOT).as_posix() for page in PAGES if re.search(pattern, page.read_text())]


def test_only_the_list_of_stored_fixtures_names_older_releases():
    assert pages_matching("0cf2663|8af0c3c3|e83ad368") == ["docs/development/testing.md"]


def test_no_page_installs_the_unpublished_package_by_name():
    assert pages_matching(r"pip install \W?starling-fl") == []


def test_there_is_one_procedure_for_restoring_a_worker():
    assert pages_matching(r"# Restoring a worker") == ["docs/guides/operations.md"]
    linking = pages_matching(r"operations\.md#restoring-a-worker")
    assert {"docs/concepts/fault-tolerance.md", "docs/reference/troubleshooting.md"} <= set(linking)


def test_the_fuzzing_figure_counts_every_target():
    targets = len(list((ROOT / "tests/fuzz/fuzz_targets").glob("*.rs")))
    assert pages_matching(rf"Fuzzing of \d+ of the {targets} decoders") == ["docs/reference/benchmarks.md"]


def test_the_defences_against_another_site_can_be_combined(processes, tmp_path):
    (row,) = re.findall(r"\| Another site \|.*", (DOCS / "concepts/privacy.md").read_text())
    *mechanisms, section = re.findall(r"`(.+?)`", row)
    assert mechanisms and section == "[combiner]"
    run = {"name": "r", "rounds": 2, "model.kind": "linear", "data.name": "digits", "combiner.kind": "median"}
    for mechanism in mechanisms:
        file = write_toml(tmp_path / "run.toml", {**run, "local.steps": 1, "privacy": privacy(mechanism)})
        processes.run("starling", "run", "check", file)
