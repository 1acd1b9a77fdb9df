"""A mock of the binary's side of the model protocol.

`Binary` sends requests to a model in a thread or in a subprocess. `python standin.py` replaces the binary that
`starling.work` starts, and its first argument selects the scenario.
"""

import json
import math
import mmap
import os
import socket
import struct
import subprocess
import sys
import threading

from starling.launcher import SOCKET
from starling.wire import Connection, Responder

PAGE = 4096


class Refused(Exception):
    """An error response from the model."""


class Binary:
    """The binary's end of the connection, with the shared memory."""

    def __init__(self, line, child=None):
        self.line, self.child, self.thread, self.exit_code = line, child, None, None

    @classmethod
    def over(cls, model, is_child=True):
        """Connects to a model that is served in a thread."""
        ours, theirs = socket.socketpair()
        binary = cls(ours)

        def serve():
            try:
                Responder(model, Connection(theirs), is_child=is_child).serve()
            except SystemExit as exit:
                binary.exit_code = exit.code

        binary.thread = threading.Thread(target=serve, daemon=True)
        binary.thread.start()
        return binary

    @classmethod
    def start(cls, command, **environment):
        """Starts a model process and connects to it, as a worker daemon does."""
        ours, theirs = socket.socketpair()
        with theirs:
            child = subprocess.Popen(command, stdin=theirs, env={**os.environ, SOCKET: "stdin", **environment})
        return cls(ours, child)

    def open(self, extra=(), **question):
        """Performs the handshake, opens the model, shares memory with it and requests its initial weights."""
        self.can = self.ask("hello", protocol=[2, 2])["can"]
        self.opened = self.ask("open", **{"options": {}, "seed": 0, "threads": 1, **question})
        self.tensors = self.opened["tensors"]
        sizes = [(kind, math.prod(shape)) for _, shape, kind in self.tensors]
        self.trained, whole = sum(n for kind, n in sizes if kind == "trained"), sum(n for _, n in sizes)
        self.share_memory(["weights", "gradient", *extra], whole)
        self.ask("initial", seed=question.get("seed", 0))
        return self

    def share_memory(self, names, scalars):
        parts, at = {}, 0
        for name in names:
            parts[name] = [at, scalars]
            at += -(-scalars * 4 // PAGE) * PAGE
        file = os.memfd_create("starling")
        os.ftruncate(file, at)
        self.memory = mmap.mmap(file, at)
        self.send("memory", [file], bytes=at, parts=parts)
        self.answer()
        os.close(file)
        self._offsets = parts

    @property
    def parts(self):
        """The shared vectors. PyTorch is imported here, because most scenarios of the script do not need it."""
        import torch

        flat = torch.frombuffer(self.memory, dtype=torch.float32)
        return {name: flat[low // 4 : low // 4 + n] for name, (low, n) in self._offsets.items()}

    @property
    def weights(self):
        return self.parts["weights"]

    @property
    def gradient(self):
        return self.parts["gradient"]

    def send(self, what, files=(), **rest):
        body = json.dumps({"ask": what, "unknown key": 1, **rest}).encode()
        socket.send_fds(self.line, [struct.pack("<I", len(body)) + body], files)

    def answer(self):
        answer = json.loads(self._exactly(struct.unpack("<I", self._exactly(4))[0]))
        if "error" in answer:
            raise Refused(answer["error"]["kind"], answer["error"]["text"])
        return answer

    def ask(self, what, **rest):
        self.send(what, **rest)
        return self.answer()

    def announce(self, *batches, seed=1, **rest):
        self.ask("batches", batches=batches, seed=seed, **rest)

    def train(self, model, batches, plan, vectors=None):
        """Takes the local steps of a round, requesting one gradient at a time."""
        from starling.torch.local_steps import LocalSteps

        self.announce(*batches)
        self.weights.copy_(model)
        given = {name: [vector] for name, vector in (vectors or {}).items()}
        walk = LocalSteps([model[: self.trained].clone()], plan, given)
        for number in range(len(batches)):

            def gradient(again, batch=number):
                self.weights[: self.trained].copy_(walk.w[0])
                loss = self.ask("gradient", batch=batch, again=again)["loss"]
                return loss, [self.gradient[: self.trained].clone()]

            walk.step(gradient)
        return walk

    def close(self):
        self.send("close")
        self.line.close()
        if self.child:
            self.child.wait()
        if self.thread:
            self.thread.join()

    def _exactly(self, length):
        data = b""
        while len(data) < length:
            try:
                part = self.line.recv(length - len(data))
            except ConnectionResetError:  # The process died before it read a request.
                part = b""
            if not part:
                raise EOFError("the process of the model is gone")
            data += part
        return data


def train(binary):
    """Requests gradients until the Python script disconnects."""
    binary.open()
    print("joined", flush=True)
    while True:
        binary.announce(*[list(range(50))] * 10)
        for number in range(10):
            binary.ask("gradient", batch=number, again=False)


def fail_to_train(binary):
    """Starts five rounds and ignores their errors."""
    binary.open()
    for number in range(5):
        binary.announce([0, 1])
        try:
            binary.ask("gradient", batch=0)
        except Refused as refused:
            print(f"round {number} declined: {refused.args[0]}", flush=True)


def fit_twice(binary):
    """Requests two rounds from a custom training loop."""
    binary.open()
    for number in range(2):
        print(binary.ask("fit", round=number, lr=0.1), flush=True)


def show_arguments(binary):
    print(" ".join(sys.argv[2:]), flush=True)


if __name__ == "__main__":
    try:
        globals()[sys.argv[1]](Binary(socket.socket(fileno=os.dup(0))))
    except (EOFError, BrokenPipeError):
        print("left", flush=True)
