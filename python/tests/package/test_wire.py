"""Tests the model protocol with a model that does not use PyTorch."""

import json
import struct

import pytest

import starling
from standin import Binary, Refused


class Mean(starling.Model):
    """A model in plain Python that learns the mean of some numbers by least squares."""

    def __init__(self, numbers=(1.0, 2.0, 6.0)):
        self.numbers, self.opened = numbers, None

    def open(self, options, seed, threads):
        self.opened = (options, seed, threads)
        return [starling.Tensor("mean", (1,))]

    def examples(self, client):
        return len(self.numbers), 0

    def bind(self, parts):
        self.weights, self.slope = parts["weights"].cast("f"), parts["gradient"].cast("f")

    def initial(self, seed):
        self.weights[0] = seed

    def batches(self, client, batches, seed):
        self.announced = [[self.numbers[i] for i in batch] for batch in batches]

    def gradient(self, batch, again):
        distances = [self.weights[0] - x for x in self.announced[batch]]
        self.slope[0] = 2 * sum(distances) / len(distances)
        return sum(d * d for d in distances) / len(distances)


def refusal(binary, what, **question):
    with pytest.raises(Refused) as refused:
        binary.ask(what, **question)
    return refused.value.args


def test_a_model_needs_no_framework():
    binary = Binary.over(Mean()).open(seed=4)
    assert binary.opened == {"tensors": [["mean", [1], "trained"]], "frozen": [], "can": ["batches", "gradient"]}
    assert binary.weights.tolist() == [4.0]
    binary.announce([0, 1], [2])
    assert binary.ask("gradient", batch=0) == {"loss": 6.5} and binary.gradient.tolist() == [5.0]
    assert binary.ask("gradient", batch=1) == {"loss": 4.0} and binary.gradient.tolist() == [-4.0]
    binary.close()


@pytest.mark.parametrize("is_child", [True, False])
def test_options_seed_and_threads_reach_the_model(is_child):
    model = Mean()
    Binary.over(model, is_child=is_child).open(options={"width": 2}, seed=2**53 - 1, threads=3).close()
    assert model.opened == ({"width": 2}, 2**53 - 1, 3)


def test_a_request_may_leave_out_optional_fields():
    model = Mean()
    binary = Binary.over(model)
    binary.ask("open", options={})
    assert model.opened == ({}, 0, 0)
    binary.close()


def test_unknown_requests_are_unsupported():
    binary = Binary.over(Mean())
    assert refusal(binary, "dream") == (
        "unsupported",
        "this version of the Python package does not support the request `dream`",
    )
    assert refusal(binary, "labels")[0] == "unsupported"
    assert refusal(binary, "run", plan={}, vectors=[], steps=1)[0] == "unsupported"
    assert refusal(binary, "evaluate", split="held_out")[0] == "unsupported"
    binary.close()


def test_a_version_mismatch_is_reported():
    binary = Binary.over(Mean())
    assert binary.ask("hello", protocol=[2, 2])["protocol"] == 2
    text = (
        "the Python package speaks protocol version 2, but the `starling` binary speaks version 1; "
        "upgrade the older of the two"
    )
    assert refusal(binary, "hello", protocol=[1, 1]) == ("protocol", text)
    binary.close()


def test_exception_text_stays_on_the_worker(capfd):
    binary = Binary.over(Mean(numbers=["Jane Roe"])).open()
    binary.announce([0])
    assert refusal(binary, "gradient", batch=0) == ("training", "TypeError; see the worker's log for details")
    assert refusal(binary, "batches", batches=[[7]], seed=1) == ("data", "IndexError; see the worker's log for details")
    assert refusal(binary, "initial", seed="Jane Roe")[0] == "model"
    assert "Traceback" in capfd.readouterr().err
    assert binary.ask("examples") == {"train": 1, "test": 0}, "and it lives on"
    binary.close()


def failing_rounds(binary, number):
    for _ in range(number):
        binary.announce([0])
        refusal(binary, "gradient", batch=0)


def test_three_rounds_without_a_step_end_a_script_but_not_a_service():
    binary = Binary.over(Mean(numbers=["text", 1.0]), is_child=False).open()
    failing_rounds(binary, 2)
    binary.announce([1])
    binary.ask("gradient", batch=0)
    failing_rounds(binary, 3)
    binary.thread.join(10)
    assert binary.exit_code == 1

    binary = Binary.over(Mean(numbers=["text"]), is_child=True).open()
    failing_rounds(binary, 5)
    binary.close()


def test_a_frame_is_a_length_prefixed_json_object():
    binary = Binary.over(Mean())
    body = json.dumps({"ask": "examples"}).encode()
    for byte in struct.pack("<I", len(body)) + body:  # A frame may arrive in pieces of any size.
        binary.line.send(bytes([byte]))
    assert binary.answer() == {"train": 3, "test": 0}
    binary.send("cancel")  # Arrives after the response.
    assert binary.ask("examples") == {"train": 3, "test": 0}
    binary.close()


def test_memory_without_a_descriptor_is_refused():
    binary = Binary.over(Mean())
    assert refusal(binary, "memory", bytes=8, parts={}) == (
        "protocol",
        "the `memory` request carried no file descriptor",
    )
    binary.close()
