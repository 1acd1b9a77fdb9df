"""Compares plain averaging of LoRA adapters with `lora.alternate` and `lora.freeze_a` on label-skewed sites.

MiniLM assigns short definitions of nouns to their categories in WordNet 3.0 (Princeton University), which the Debian
package `wordnet-base` installs. Usage: python lora_aggregation.py [--wordnet FOLDER] [--out FOLDER]
"""

import argparse
import json
import random
import statistics
import subprocess
from pathlib import Path

# WordNet's numbers of its lexicographer files.
CLASSES = {4: "act", 6: "artifact", 7: "attribute", 9: "cognition", 10: "communication", 14: "group"}
METHODS = {"plain": "{}", "alternate": "{ alternate = true }", "freeze_a": "{ freeze_a = true }"}
PER_CLASS, MAX_WORDS = 1000, 10
RUN = """name = "lora"
rounds = {rounds}
data = {{ name = "nouns", partition = {{ kind = "dirichlet", alpha = 0.3 }} }}
local = {{ steps = 10 }}
evaluation = {{ every = {rounds} }}

[model]
kind = "pretrained"
base = "sentence-transformers/all-MiniLM-L6-v2"
task = "classify-text"
classes = {classes}
lora = {lora}
"""


def definitions(wordnet: Path) -> list[dict[str, str]]:
    """Returns a shuffled sample with equally many definitions of each class."""
    texts: dict[int, set[str]] = {number: set() for number in CLASSES}
    for line in (wordnet / "data.noun").read_text().splitlines():
        head, _, gloss = line.partition(" | ")
        text = gloss.split(";")[0].strip()
        if text and len(text.split()) <= MAX_WORDS and (number := int(head.split()[1])) in texts:
            texts[number].add(text)
    rng = random.Random(0)
    rows = [{"text": text, "label": CLASSES[n]} for n in texts for text in rng.sample(sorted(texts[n]), PER_CLASS)]
    rng.shuffle(rows)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--wordnet", type=Path, default=Path("/usr/share/wordnet"))
    parser.add_argument("--out", type=Path, default=Path("target/lora-aggregation"))
    parser.add_argument("--rounds", type=int, default=12)
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    data = args.out / "nouns.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in definitions(args.wordnet)))
    print("| Method | Accuracy by seed (%) | Mean accuracy (%) | Mean loss |\n|---|---|---|---|")
    for method, lora in METHODS.items():
        file = args.out / f"{method}.toml"
        file.write_text(RUN.format(rounds=args.rounds, classes=json.dumps(list(CLASSES.values())), lora=lora))
        flags = [f"--data={data}", f"--out={args.out / method}", "--clients=4", "--seeds=0..3", "--threads=1", "--json"]
        output = subprocess.check_output(["starling", "simulate", str(file), *flags], text=True)
        trials = [json.loads(line) for line in output.splitlines()]
        accuracies = [100 * trial["accuracy"] for trial in trials]
        each = ", ".join(f"{accuracy:.1f}" for accuracy in accuracies)
        loss = statistics.mean(trial["loss"] for trial in trials)
        print(f"| {method} | {each} | {statistics.mean(accuracies):.1f} | {loss:.3f} |", flush=True)


if __name__ == "__main__":
    main()
