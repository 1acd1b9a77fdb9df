"""The request-response protocol between the `starling` binary (client) and the model in this process (server).

A frame is a length (u32, little endian) followed by a JSON object. Weights and gradients are in a shared memory file
that the binary creates, so frames stay small. Only one request is in flight at a time, and only `cancel` may arrive
before its response.

Unknown requests get the error `unsupported` and unknown keys are ignored, so a newer binary works with an older
package.
"""

from __future__ import annotations

import json
import math
import mmap
import os
import socket
import struct
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from numbers import Real
from typing import IO, Any

from starling import channel
from starling.code_digest import code_digest
from starling.delivered.job import current_job
from starling.errors import ErrorLog, ExitError, summarise
from starling.metric_encoding import encode_metrics
from starling.model import Cancelled, Failure, Model, Unsupported
from starling.run_context import RunContext

PROTOCOL = 2
# After this many consecutive rounds fail before their first step, the cause is assumed to be the code, not the data.
FAILURES_MAX = 3
# Minimum number of seconds between progress reports.
REPORT_INTERVAL = 0.5

Json = dict[str, Any]


class Connection:
    """A socket that carries JSON frames and open files."""

    def __init__(self, end: socket.socket) -> None:
        self._end = end
        self._files: list[int] = []
        channel.close_in_forks(end)

    def send(self, message: Json) -> None:
        """Sends one message."""
        body = json.dumps(message, allow_nan=False, separators=(",", ":")).encode()
        self._end.sendall(struct.pack("<I", len(body)) + body)

    def receive(self) -> Json | None:
        """Returns the next message, or `None` if the other side has disconnected."""
        head = self._read_exactly(4)
        if head is None:
            return None
        (length,) = struct.unpack("<I", head)
        body = self._read_exactly(length)
        if body is None:
            return None
        message: Json = json.loads(body)
        self._files += channel.named_files(message)
        return message

    def has_input(self) -> bool:
        """Returns whether the socket has unread data or has been closed."""
        return channel.has_input(self._end)

    def map_file(self, length: int) -> memoryview:
        """Maps `length` bytes of the file whose descriptor arrived with the last message."""
        with self.take_file("memory") as file:
            return memoryview(mmap.mmap(file.fileno(), length))

    def take_file(self, request: str) -> IO[bytes]:
        """Opens the file whose descriptor arrived with the last message, at its start."""
        if not self._files:
            raise Failure(f"the `{request}` request carried no file descriptor", "protocol")
        descriptor = self._files.pop()
        os.lseek(descriptor, 0, os.SEEK_SET)
        return open(descriptor, "r+b")

    def disconnect(self) -> None:
        """Disconnects in both directions, even if another process still holds this end of the socket."""
        with suppress(OSError):
            self._end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Disconnects and releases the socket."""
        if current_job() is None:  # The runner of delivered code may still have to report an exception.
            self.disconnect()
        self._end.close()

    def _read_exactly(self, length: int) -> bytes | None:
        parts = []
        while length:
            try:
                part, files = channel.receive(self._end, min(length, 1 << 20))
            except ConnectionError:
                return None
            if not part:
                return None
            self._files += files
            parts.append(part)
            length -= len(part)
        return b"".join(parts)


class Responder:
    """Serves the binary's requests by calling a model."""

    def __init__(
        self,
        model: Model,
        connection: Connection,
        *,
        is_child: bool,
        errors: ErrorLog | None = None,
        between_runs: Callable[[], None] = lambda: None,
    ) -> None:
        """If `is_child` is true, the binary started this process and decides when to give up.

        `between_runs` is called before each request, except during the steps of a local run.
        """
        self._model, self._connection, self._is_child = model, connection, is_child
        self._errors, self._between_runs = errors or ErrorLog(), between_runs
        self._failures = 0
        self._last_open: Json | None = None
        self._reported_device = model._used_device
        # Whether the current run uses DP-SGD. If so, a bad record must never make this process exit.
        self._is_private = False
        # The number of steps completed in the last `run` request, and the time of the last progress report.
        self._steps, self._reported = 0, 0.0

    def serve(self, until: str | None = None) -> Json | None:
        """Serves requests until the binary disconnects (returns `None`) or sends a request of the type `until`.

        That request is returned, and the caller must respond to it with `reply`.
        """
        while (request := self._connection.receive()) is not None:
            what = request.get("ask")
            if what == "close":
                return None
            if what == "cancel":
                continue  # The response was already sent.
            if what not in ("gradient", "clipped_gradient"):
                self._between_runs()
            if what == until:
                return request
            response = self._handle_or_error(request)
            if not self.reply(response):
                return None
            if "error" in response and not self._is_private and (fatal := self._model._fatal_error()):
                text = f"this process cannot use its GPU again after {fatal}"
                print(f"error: {text}", file=sys.stderr)  # A worker that has started this process starts another.
                raise ExitError(text) from self._errors.last
            if self._failures >= FAILURES_MAX and not self._is_child:
                cause = self._errors.last
                text = f"{FAILURES_MAX} rounds in a row failed before their first step; giving up"
                raise ExitError(text if cause is None else f"{text} after {summarise(cause)}") from cause
        return None

    def reply(self, response: Json) -> bool:
        """Sends a response. Returns false if the binary has disconnected."""
        if findings := self._model._findings:
            response, self._model._findings = {**response, "findings": sorted(findings)}, frozenset()
        if (device := self._model._used_device) != self._reported_device:
            response, self._reported_device = {**response, "device": device}, device
        try:
            self._connection.send(response)
        except ConnectionError:
            return False
        return True

    def report_progress(self, step: int, total: int | None = None) -> None:
        """Reports the steps of a `fit` request that has the key `progress`. Raises `Cancelled` if the round is over."""
        self._check_cancelled(step)
        if (now := time.monotonic()) > self._reported + REPORT_INTERVAL:
            self._reported = now
            self.reply({"step": step} if total is None else {"step": step, "of": total})

    def _handle_or_error(self, request: Json) -> Json:
        try:
            return self._handle(request)
        except Cancelled:
            return {"error": {"kind": "cancelled", "text": "the round is over"}}
        except Unsupported as refusal:  # The binary may only be probing, so it decides whether to log this.
            job = current_job()
            return {"error": {"kind": refusal.kind, "text": job.describe_refusal(refusal) if job else str(refusal)}}
        except Exception as error:
            self._errors.record(error)  # Logged locally only, because it may quote private data.
            if self._is_private and request["ask"] == "clipped_gradient":
                return {"finite": False}  # A record may be the cause, which must stay secret.
            # A failed evaluation on held-out data does not fail the round.
            if request.get("split") != "held_out" and not (self._is_private and request["ask"] == "batches"):
                self._failures += 1
            return _error_response(request, error)

    def _handle(self, request: Json) -> Json:
        model, client = self._model, request.get("client")
        if "context" in request:
            model._run_context = RunContext.from_json(request["context"])
        match request.get("ask"):
            case "hello":
                return _handshake(model, request["protocol"])
            case "open":
                self._is_private = False
                # After a failed round, the binary opens the same model again to reset its state.
                if request != self._last_open or not self._failures:
                    self._errors.reset()
                self._last_open = request
                model._run_tensors = set(request.get("run_tensors", ()))
                model._requested_device = request.get("device", "auto")
                model._requested_precision = request.get("precision", "f32")
                model._used_device = self._reported_device = None
                opened = model.open(request.get("options") or {}, request.get("seed") or 0, request.get("threads", 0))
                return {
                    "tensors": [[tensor.name, list(tensor.shape), tensor.kind] for tensor in opened],
                    "frozen": [list(part) for part in model.frozen()],
                    "can": list(model.can),
                    **({"fixed_buffers": fixed} if (fixed := list(model.fixed_buffers())) else {}),
                    **({"architecture": layers} if (layers := model._architecture()) else {}),
                    **({"received_frozen": names} if (names := list(model._received_frozen())) else {}),
                    **({"keeps_state": True} if model.keeps_state else {}),
                    **({"ignores_indices": True} if model._ignores_indices else {}),
                    **({"resumes_adam": True} if model.resumes_adam else {}),
                }
            case "save_state":
                with self._connection.take_file("save_state") as file:
                    model.save_state(file)
                return {}
            case "load_state":
                with self._connection.take_file("load_state") as file:
                    model.load_state(file)
                return {}
            case "sample":
                return {"indices": list(model.sample(client, request.get("examples"), request["seed"]))}
            case "memory":
                memory = self._connection.map_file(request["bytes"])
                parts = request["parts"].items()
                model.bind({name: memory[at : at + 4 * scalars] for name, (at, scalars) in parts})
                return {}
            case "initial":
                model.initial(request["seed"])
                return {}
            case "examples":
                train, test = model.examples(client)
                return {"train": train, "test": test}
            case "labels":
                return {"labels": [int(label) for label in model.labels()]}
            case "batches":
                model.batches(client, request["batches"], request["seed"])
                return {}
            case "gradient":
                loss = model.gradient(request["batch"], request.get("again", False))
                self._step_completed()
                return {"loss": finite(loss)}
            case "begin_private":
                self._is_private = True
                model.begin_private()
                return {}
            case "clipped_gradient":
                layers = request.get("layers", False)
                is_finite = model.clipped_gradient(request["batch"], request["norm"], layers)
                self._step_completed()
                return {"finite": bool(is_finite)}
            case "run":
                plan, vectors, steps = request["plan"], request.get("vectors", []), request["steps"]
                if "batches" in request:
                    model.batches(client, request["batches"], request["seed"])
                loss = model.run(plan, vectors, steps, self._report_step)
                return {"loss": finite(loss), "steps": self._steps}
            case "fit":
                model.set_lr_scale(request.get("lr_scale"))
                model.describe_round(request)
                report = self.report_progress if request.get("progress") else self._check_cancelled
                return fit_response(model.fit(request["round"], request["lr"], report))
            case "evaluate":
                examples = request.get("examples")
                metrics = model.evaluate(client, request["split"], examples)
                return encode_metrics(metrics, model._run_context.evaluation_minimum(examples))
            case unknown:
                raise Unsupported(f"this version of the Python package does not support the request `{unknown}`")

    def _step_completed(self) -> None:
        self._failures = 0
        self._errors.step_completed()

    def _check_cancelled(self, step: int) -> None:
        self._step_completed()
        # Only `cancel` can arrive during a request. `serve` reads and discards it afterwards.
        if self._connection.has_input():
            raise Cancelled

    def _report_step(self, step: int) -> None:
        self.report_progress(step)
        self._steps = step


def finite(number: float) -> float | None:
    """Returns `None` for a non-finite number, which JSON cannot represent. The binary reads `null` as divergence."""
    return float(number) if math.isfinite(number) else None


def fit_response(result: Mapping[str, Any]) -> Json:
    """Converts the result of `Model.fit` to the response for the binary."""
    response = {"steps": result.get("steps")}
    if "loss" in result:
        response["loss"] = finite(result["loss"])
    if (count := result.get("records_used")) is not None:
        if isinstance(count, bool) or not isinstance(count, Real) or count < 0 or not float(count).is_integer():
            raise Failure("`records_used` must be a whole number: the distinct records that the round used", "model")
        response["records_used"] = int(float(count))
    return response


def _handshake(model: Model, protocols: list[int]) -> Json:
    lowest, highest = protocols
    if lowest <= PROTOCOL <= highest:
        return {"protocol": PROTOCOL, "can": list(model.can), "code": code_digest()}
    text = (
        f"the Python package speaks protocol version {PROTOCOL}, but the `starling` binary speaks version {highest}; "
        "upgrade the older of the two"
    )
    return {"error": {"kind": "protocol", "text": text}}


def _error_response(request: Json, error: Exception) -> Json:
    kind, text = _error_kind(request["ask"]), f"{type(error).__name__}; see the worker's log for details"
    if isinstance(error, Failure):
        kind, text = error.kind, str(error)
    if (job := current_job()) is not None:  # The site's owner did not write the messages of delivered code.
        text = job.describe(error)
    return {"error": {"kind": kind, "text": text}}


def _error_kind(request: str) -> str:
    """Returns the error kind to report for a failed request whose exception message stays private."""
    kinds = {"open": "model", "memory": "model", "initial": "model"}
    return kinds.get(request, "data" if request in ("examples", "labels", "sample", "batches") else "training")
