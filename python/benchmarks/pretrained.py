"""Time and peak memory of a LoRA step on a pretrained model, compared with transformers and PEFT.

Needs Linux and `pip install transformers peft`, and downloads the models from the Hugging Face hub::

    cargo build --release -p transformer --example lora_step
    python python/benchmarks/pretrained.py target/release/examples/lora_step

A step is the forward and backward pass in f32, with rank-8 adapters on the default layers and no dropout. No example
is padded. Each side runs in a process of its own, and the two take turns. PEFT loads the adapter that Starling
exported, so the run also compares their losses and gradients. Times are medians, and exclude the first step.

`--models llama-1b llama-7b` generates checkpoints of those shapes, which take 2.5 and 13.5 GB in the temporary folder.
With `--weights`, PEFT computes in f32 on the dequantised weights. It is left out if those do not fit in memory.
`--losses` reports the loss of SmolLM2 on a chapter of Python's language reference, with each format of the weights.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

# The model, the number of examples and the number of tokens in each. Only the first two run by default.
MODELS = {
    "minilm": ("sentence-transformers/all-MiniLM-L6-v2", 16, 64),
    "smollm2": ("HuggingFaceTB/SmolLM2-135M-Instruct", 2, 128),
    "distilbert": ("distilbert/distilbert-base-uncased", 4, 64),
    "roberta": ("FacebookAI/roberta-base", 4, 64),
    "distilgpt2": ("distilbert/distilgpt2", 2, 128),
    "vit": ("google/vit-base-patch16-224", 2, 197),
    "modernbert": ("answerdotai/ModernBERT-base", 1, 160),
    "dinov2": ("facebook/dinov2-small", 2, 257),
    "llama-1b": ("generated Llama 3.2 1B", 1, 512),
    "llama-7b": ("generated Llama 2 7B", 1, 512),
}
# The layers, width, MLP width, key-value heads and vocabulary, and whether the embeddings are tied.
GENERATED = {"llama-1b": (16, 2048, 8192, 8, 128256, True), "llama-7b": (32, 4096, 11008, 32, 32000, False)}
FORMATS = ["f32", "bf16", "q8", "q4"]
IMAGE_SHAPE = (3, 224, 224)


def generate(name: str, folder: Path) -> None:
    """Writes a bf16 checkpoint. Its rows are random slices of one normal sample, which is quick to write."""
    import numpy as np

    layers, width, mlp, shared_heads, vocabulary, is_tied = GENERATED[name]
    config = {
        "model_type": "llama",
        "num_hidden_layers": layers,
        "hidden_size": width,
        "intermediate_size": mlp,
        "num_attention_heads": 32,
        "num_key_value_heads": shared_heads,
        "vocab_size": vocabulary,
        "tie_word_embeddings": is_tied,
    }
    (folder / "config.json").write_text(json.dumps(config))
    block = {
        f"self_attn.{part}_proj": [width // 32 * shared_heads if part in "kv" else width, width] for part in "qkvo"
    }
    block |= {"mlp.gate_proj": [mlp, width], "mlp.up_proj": [mlp, width], "mlp.down_proj": [width, mlp]}
    block |= {"input_layernorm": [width], "post_attention_layernorm": [width]}
    shapes = {f"model.layers.{index}.{module}": shape for index in range(layers) for module, shape in block.items()}
    shapes |= {"model.embed_tokens": [vocabulary, width], "model.norm": [width]}
    shapes |= {} if is_tied else {"lm_head": [vocabulary, width]}
    header, end = {}, 0
    for module, shape in shapes.items():
        start, end = end, end + 2 * math.prod(shape)
        header[f"{module}.weight"] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)

    def bf16(values: Any) -> Any:
        return (values.astype("<f4").view("<u4") >> 16).astype("<u2")

    rng = np.random.default_rng(0)
    sample = bf16(rng.normal(0, 0.02, 1 << 22))
    with (folder / "model.safetensors").open("wb", buffering=1 << 22) as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for shape in shapes.values():
            if len(shape) == 1:
                file.write(bf16(np.ones(width)))
            else:
                file.writelines(sample[at : at + shape[1]] for at in rng.integers(len(sample) - mlp, size=shape[0]))


def fits_in_f32(checkpoint: Path) -> bool:
    with (checkpoint / "model.safetensors").open("rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
    weights: int = sum(math.prod(tensor.get("shape", [0])) for tensor in header.values())
    available = int(Path("/proc/meminfo").read_text().split("MemAvailable:")[1].split()[0]) * 1024
    return 4 * weights + 2e9 < available


def round_weights(model: Any, weights: str) -> None:
    """Replaces the token embeddings and the frozen linear layers with their dequantised values."""
    for name, parameter in model.named_parameters():
        if weights == "f32" or parameter.ndim != 2 or re.search("position|token_type|wpe|classifier", name):
            continue
        for rows in (parameter.data.T if ".c_" in name else parameter.data).split(64):
            if weights == "bf16" or rows.shape[1] % 32:
                rows.copy_(rows.bfloat16())
                continue
            blocks = rows.reshape(-1, 32)
            extreme = blocks.gather(1, blocks.abs().argmax(1, keepdim=True))
            is_q4 = weights == "q4" and re.search(r"\.\d+\.", name)
            scale = extreme / -8 if is_q4 else extreme.abs() / 127
            scaled = (blocks * (1 / scale)).nan_to_num(0)
            levels = (scaled + 8.5).trunc().clamp(max=15) - 8 if is_q4 else (2 * scaled).trunc() - scaled.trunc()
            rows.copy_((levels * scale.half().float()).reshape(rows.shape))


def make_batch(checkpoint: Path, examples: int, tokens: int) -> dict[str, Any]:
    config, rng = json.loads((checkpoint / "config.json").read_text()), random.Random(0)
    labels = [index % 2 for index in range(examples)]
    if "patch_size" in config:
        size = math.prod(IMAGE_SHAPE)
        return {"pixels": [[round(rng.uniform(-1, 1), 3) for _ in range(size)] for _ in labels], "labels": labels}
    ids = [[rng.randrange(1000, config["vocab_size"]) for _ in range(tokens)] for _ in labels]
    return {"tokens": ids, "labels": labels if "bert" in config["model_type"] else None}


def serve_peft(checkpoint: str, job: Path, threads: int) -> None:
    """PEFT's counterpart of `lora_step`. It also writes the largest relative error of Starling's gradients."""
    import torch
    import transformers
    from peft import PeftModel
    from safetensors.torch import load_file

    torch.set_num_threads(threads)
    batch = json.loads((job / "batch.json").read_text())
    kind: Any
    inputs: dict[str, Any]
    options: dict[str, Any] = {"num_labels": 2, "ignore_mismatched_sizes": True}
    if "pixels" in batch:
        pixels = torch.tensor(batch["pixels"]).reshape(-1, *IMAGE_SHAPE)
        kind, inputs = transformers.AutoModelForImageClassification, {"pixel_values": pixels}
    elif batch["labels"]:
        kind, inputs = transformers.AutoModelForSequenceClassification, {"input_ids": torch.tensor(batch["tokens"])}
    else:
        kind, options = transformers.AutoModelForCausalLM, {}
        inputs = {"input_ids": torch.tensor(batch["tokens"]), "use_cache": False}
    inputs["labels"] = torch.tensor(batch["labels"] or batch["tokens"])
    base = kind.from_pretrained(checkpoint, dtype=torch.float32, **options)
    round_weights(base, batch["weights"])
    model = PeftModel.from_pretrained(base, job, is_trainable=True).eval()
    if batch["checkpointing"]:
        base.activation_checkpointing_enable({"use_reentrant": False})
        base.disable_input_require_grads()
        # Blocks are recomputed only in training mode. Their dropout layers stay in evaluation mode.
        for module in base.modules():
            module.training = isinstance(module, transformers.GradientCheckpointingLayer)
    print(0, flush=True)

    def step() -> float:
        model.zero_grad()
        loss = model(**inputs).loss
        loss.backward()
        return float(loss.item())

    loss, ours = step(), load_file(job / "gradients.safetensors")
    errors = [
        float((ours[re.sub(r"\.modules_to_save|\.default", "", name)] - value.grad).norm() / value.grad.norm())
        for name, value in model.named_parameters()
        if value.grad is not None
    ]
    assert len(errors) == len(ours), "the two sides train different tensors"
    (job / "gradient_error").write_text(str(max(errors)))
    print(loss, flush=True)
    for _ in sys.stdin:
        print(step(), flush=True)


class Side:
    """A process that takes a step for each line of input."""

    def __init__(self, command: list[str]) -> None:
        quiet = {"TRANSFORMERS_VERBOSITY": "error", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=os.environ | quiet)
        self.read_loss()
        self.loading, start = self.cpu_seconds(), time.perf_counter()
        self.loss = self.read_loss()
        self.first_wall, self.first_cpu = time.perf_counter() - start, self.cpu_seconds() - self.loading
        self.wall: list[float] = []
        self.cpu: list[float] = []

    def read_loss(self) -> float:
        assert self.process.stdout
        return float(self.process.stdout.readline() or sys.exit(f"{self.process.args!r} failed"))

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def step(self) -> None:
        cpu, wall = self.cpu_seconds(), time.perf_counter()
        print(file=self.process.stdin, flush=True)
        self.read_loss()
        self.wall.append(time.perf_counter() - wall)
        self.cpu.append(self.cpu_seconds() - cpu)

    def finish(self) -> tuple[float, float, float]:
        """Ends the process, and returns its seconds per step, CPU seconds per step and peak memory in MB."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        self.process.communicate()
        peak = int(status.split("VmHWM:")[1].split()[0]) * 1024 / 1e6
        return statistics.median(self.wall or [self.first_wall]), statistics.median(self.cpu or [self.first_cpu]), peak


def download(name: str) -> Path:
    from huggingface_hub import snapshot_download

    return Path(
        snapshot_download(MODELS[name][0], allow_patterns=["config.json", "model.safetensors", "tokenizer.json"])
    )


def compare(arguments: argparse.Namespace, name: str, checkpoint: Path, threads: int) -> None:
    title, examples, tokens = MODELS[name]
    settings = {"weights": arguments.weights, "checkpointing": arguments.checkpointing, "announce": True}
    with tempfile.TemporaryDirectory() as job:
        Path(job, "batch.json").write_text(json.dumps(make_batch(checkpoint, examples, tokens) | settings))
        sides = [Side([arguments.program, str(checkpoint), job, str(threads)])]
        agreement = "PEFT's weights do not fit in memory"
        if fits_in_f32(checkpoint):
            sides.append(Side([sys.executable, __file__, "--serve-peft", str(checkpoint), job, str(threads)]))
            error = float(Path(job, "gradient_error").read_text())
            agreement = f"losses differ by {abs(sides[0].loss - sides[1].loss):.0e}, gradients by at most {error:.0e}"
        for side in sides * arguments.steps:
            side.step()
        estimate = int(Path(job, "estimate").read_text()) / 1e6
    print(f"{title}, {examples} x {tokens} tokens, {threads} thread(s), {arguments.weights}")
    print(f"  {'':16} {'Starling':>9} {'PEFT':>9} {'ratio':>6}")
    labels = [("seconds", 2), ("CPU seconds", 2), ("peak memory, MB", 0)]
    results = [side.finish() for side in sides]
    for index, (label, digits) in enumerate(labels):
        a, b = results[0][index], results[-1][index]
        print(f"  {label:16} {a:9.{digits}f}" + (f" {b:9.{digits}f} {a / b:6.2f}" if len(sides) > 1 else ""))
    print(f"  Starling estimated {estimate:.0f} MB, and loaded in {sides[0].loading:.1f} CPU seconds")
    print(f"  {agreement}", flush=True)


def report_losses(program: str) -> None:
    from pydoc_data.topics import topics

    from transformers import PreTrainedTokenizerFast

    checkpoint = download("smollm2")
    kind: Any = PreTrainedTokenizerFast
    ids = kind(tokenizer_file=str(checkpoint / "tokenizer.json")).encode(" ".join(topics["execmodel"].split()))
    tokens = [ids[start : start + 512] for start in range(0, 1536, 512)]
    print(f"{MODELS['smollm2'][0]}, {sum(map(len, tokens))} tokens")
    for weights in FORMATS:
        with tempfile.TemporaryDirectory() as job:
            Path(job, "batch.json").write_text(json.dumps({"tokens": tokens, "weights": weights, "untuned": True}))
            loss = float(subprocess.check_output([program, str(checkpoint), job, "1"]))
        print(f"  {weights:5} loss {loss:.4f}, perplexity {math.exp(loss):.2f}", flush=True)


def main() -> None:
    if sys.argv[1:2] == ["--serve-peft"]:
        serve_peft(sys.argv[2], Path(sys.argv[3]), int(sys.argv[4]))
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="the path of the example `lora_step`")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=["minilm", "smollm2"])
    parser.add_argument("--threads", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--steps", type=int, default=7, help="0 times the first step instead")
    parser.add_argument("--weights", choices=FORMATS, default="f32", help="the format of the frozen weights")
    parser.add_argument("--checkpointing", action="store_true", help="recompute activations on both sides")
    parser.add_argument("--losses", action="store_true", help="report the loss with each format instead")
    arguments = parser.parse_args()
    if arguments.losses:
        report_losses(arguments.program)
        return
    for name in arguments.models:
        with tempfile.TemporaryDirectory() as folder:
            if name in GENERATED:
                generate(name, Path(folder))
            for threads in arguments.threads:
                compare(arguments, name, Path(folder) if name in GENERATED else download(name), threads)


if __name__ == "__main__":
    main()
