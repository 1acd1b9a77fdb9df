"""Federates a Hugging Face `Trainer`.

The trainer's `max_steps` or `num_train_epochs` is the length of one round. Its `global_step` and learning rate schedule
span all rounds of the run, its optimiser keeps its state, and each round continues the data where the last one stopped.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from starling.extras import needs_extra
from starling.model import Metric, Options, Unsupported
from starling.wire import Json

with needs_extra("huggingface"):
    from torch import nn
    from transformers import Trainer, TrainerCallback

    from starling.torch.attributes import override_attributes
    from starling.torch.batch_stream import BatchStream, SizedStreamView, StreamView, length
    from starling.torch.custom_loop import select
    from starling.torch.trainer_callbacks import UnsupportedTrainer, is_tracker
    from starling.torch.trainer_model import TrainerModel
    from starling.torch.trainer_predictions import evaluate_trainer
    from starling.torch.trainer_reference import ReferencePolicy

__all__ = ["HuggingFaceModel", "federate"]

# Schedulers that step after an evaluation instead of after each optimiser step.
METRIC_SCHEDULERS = ("ReduceLROnPlateau", "GreedyLR")
# Fields of the trainer's state that continue from the client's previous round.
CARRIED_FIELDS = (
    "best_global_step",
    "best_metric",
    "best_model_checkpoint",
    "log_history",
    "num_input_tokens_seen",
    "total_flos",
)


def federate(
    trainer: Trainer | Callable[[Options], Trainer], *, examples: int | None = None, **flags: Any
) -> Trainer | None:
    """Replaces `trainer.train()`: trains as a federated worker until the run ends.

    Afterwards, `trainer.model` holds the run's final model. Under `torchrun`, all ranks together count as one worker.

    Args:
        trainer: The trainer, or a function that builds it from the run's `[model.options]`. Its `max_steps` or
            `num_train_epochs` is the length of one round.
        examples: The number of training examples. Required if the training data set has no length.
        **flags: Flags of `starling worker`, as for `starling.work`. `until_done` is true by default.

    Returns:
        The trainer of the last run, or `None` if the function was never called.

    Raises:
        ValueError: If the trainer uses a feature that cannot be federated.
        ExitError: If the binary fails.

    Example:
        >>> from starling.huggingface import federate
        >>> federate(trainer, name="site-3", coordinator="https://fl.example.org:7077")  # doctest: +SKIP
    """
    last: Trainer | None = HuggingFaceModel(trainer, examples=examples)._federate(flags)
    return last


class HuggingFaceModel(TrainerModel):
    """Wraps a `Trainer` as a model for `starling.simulate`, which partitions its training data among the clients.

    Args:
        trainer: The trainer or a function that builds it, as for `federate`.
        examples: The number of training examples. Required if the training data set has no length.

    Raises:
        ValueError: If the trainer uses a feature that cannot be federated.

    Example:
        >>> import starling
        >>> from starling.huggingface import HuggingFaceModel
        >>> history = starling.simulate(HuggingFaceModel(trainer), "run.toml", clients=4)  # doctest: +SKIP
    """

    def __init__(self, trainer: Trainer | Callable[[Options], Trainer], *, examples: int | None = None) -> None:
        self._reference: ReferencePolicy | None = None
        # The experiment trackers that have started. They record all rounds as one training.
        self._trackers: list[Any] = []
        super().__init__(trainer, examples)

    def _begin_run(self) -> None:
        super()._begin_run()
        if self._reference is not None:
            self._reference.end_run()

    def _attach(self, source: Any) -> nn.Module:
        if not isinstance(source, Trainer):
            raise UnsupportedTrainer(
                f"expected a `Trainer` or a function that returns one, got `{type(source).__name__}`"
            )
        trainer: Any = source
        _check_supported(trainer)
        self._release_trainer()
        self._trainer, self._user_optimizers = trainer, (trainer.optimizer, trainer.lr_scheduler)
        has_reference = hasattr(trainer, "ref_model") and getattr(trainer, "beta", None) != 0
        self._reference = ReferencePolicy(trainer) if has_reference else None
        state = [] if self._reference is None else [self._reference]
        module: nn.Module = trainer.model
        self._set_parts(module, trainer.train_dataset, trainer.eval_dataset, trainer.callback_handler.callbacks, *state)
        return module

    def _release_trainer(self) -> None:
        trainer, trackers, self._trackers = self._trainer, self._trackers, []
        if trackers:
            with override_attributes(trainer.callback_handler, callbacks=trackers):
                trainer.callback_handler.on_train_end(trainer.args, trainer.state, trainer.control)

    def labels(self) -> Sequence[int]:
        """Reads the classes that a non-IID partition needs.

        Returns:
            The value of `labels` or `label` in each training example.

        Raises:
            Unsupported: If that value is not a single class.
        """
        data = self.data(None, "train")
        first = data[0]
        for key in ("labels", "label"):
            if key in first and (isinstance(first[key], int) or getattr(first[key], "ndim", None) == 0):
                return [int(data[index][key]) for index in range(len(data))]
        raise Unsupported("a partition by class needs one class under `label` or `labels` in each example")

    def _train_loader(self, indices: Sequence[int] | None) -> Any:
        with override_attributes(self._trainer, train_dataset=select(self._trainer.train_dataset, indices)):
            return self._trainer.get_train_dataloader()

    def _run_trainer(self, stream: BatchStream, settings: Json, cleanup: ExitStack) -> None:
        trainer = self._trainer
        batches = stream.epoch_length
        loader = StreamView(stream, is_endless=True) if batches is None else SizedStreamView(stream, batches)
        create_scheduler = trainer.create_scheduler

        def create_run_scheduler(num_training_steps: int, *others: Any, **named: Any) -> Any:
            return create_scheduler(num_training_steps * settings["rounds"], *others, **named)

        if self._reference is not None:
            self._reference.begin_round(settings["round"])
        trackers = list(filter(is_tracker, trainer.callback_handler.callbacks))
        for tracker in trackers:
            hooks = ["on_train_end", *(["on_train_begin"] if tracker in self._trackers else [])]
            cleanup.enter_context(override_attributes(tracker, **dict.fromkeys(hooks, lambda *_, **__: None)))
        self._trackers = trackers
        callback = _RoundCallback(self, stream, settings, cleanup)
        trainer.callback_handler.callbacks.insert(0, callback)  # The other callbacks must see the run's counters.
        cleanup.callback(trainer.remove_callback, callback)
        trainer.optimizer, trainer.lr_scheduler = self._user_optimizers
        with override_attributes(trainer, get_train_dataloader=lambda: loader, create_scheduler=create_run_scheduler):
            trainer.train()
        # Some versions divide their own mean loss by `global_step`, which includes the earlier rounds.
        self.steps, self.loss = callback.steps, trainer._total_loss_scalar / max(callback.steps, 1)
        self._trainer_state.progress = {name: getattr(trainer.state, name) for name in CARRIED_FIELDS}

    def _validate(self, indices: Sequence[int] | None) -> Mapping[str, Metric]:
        if self._reference is not None:
            self._reference.begin_evaluation(self._warn)
        count = length(self._test) if indices is None else len(indices)
        return evaluate_trainer(self._trainer, None if indices is None else select(self._test, indices), count or 0)


class _RoundCallback(TrainerCallback):
    """Presents a round as a part of one long training, counts its steps and records, and ends it."""

    def __init__(self, model: HuggingFaceModel, stream: BatchStream, settings: Json, cleanup: ExitStack) -> None:
        self._model, self._stream, self._settings, self._cleanup = model, stream, settings, cleanup
        self.steps = self._round_steps = 0
        self._earlier_epochs = 0.0

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        trainer = self._model._trainer
        self._continue_counters(args, state)
        scheduler = trainer.lr_scheduler
        follows_metric = any(kind.__name__ in METRIC_SCHEDULERS for kind in type(scheduler).__mro__)
        steps = None if follows_metric else state.global_step
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)  # Unwraps Accelerate's class.
        self._model._resume([optimizer], [(scheduler, steps)], self._settings, self._cleanup)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.steps += 1
        state.epoch += self._earlier_epochs
        self._model._correct_step()
        while self._stream.delivered:  # The trainer fetches exactly the batches of one step.
            self._model._records.add(self._stream.delivered.popleft())
        if not self._model.report_progress(self.steps, self._round_steps) or self.steps >= self._round_steps:
            control.should_training_stop = True

    def _continue_counters(self, args: Any, state: Any) -> None:
        trainer, batches = self._model._trainer, self._stream.epoch_length
        vars(state).update(self._model._trainer_state.progress)
        self._round_steps = state.max_steps
        state.global_step = self._settings["round"] * self._round_steps
        state.max_steps = self._settings["rounds"] * self._round_steps
        state.compute_steps(args, state.max_steps)
        epoch_steps = math.ceil(batches / args.gradient_accumulation_steps) if batches else self._round_steps
        state.epoch = self._earlier_epochs = state.global_step / epoch_steps
        state.num_train_epochs = math.ceil(state.max_steps / epoch_steps)
        trainer._globalstep_last_logged = trainer._initial_global_step = state.global_step
        trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen
        if state.global_step:
            self._cleanup.enter_context(override_attributes(args, eval_on_start=False))


def _check_supported(trainer: Any) -> None:
    """Raises `ValueError` for the first setting that would give a wrong result."""
    args, test = trainer.args, trainer.eval_dataset
    sharded = "use DDP, or a custom loop with `fully_shard` and `starling.torch.rounds`"
    problems = [
        (trainer.train_dataset is None, "a trainer without `train_dataset`", "pass the site's training data"),
        (trainer.model_init is not None, "`model_init`", "pass `model`, which receives the global weights"),
        (args.load_best_model_at_end, "`load_best_model_at_end`", "set `evaluation.best` in the run file instead"),
        (args.auto_find_batch_size, "`auto_find_batch_size`", "set `per_device_train_batch_size`"),
        (args.fp16_full_eval or args.bf16_full_eval, "evaluation that converts the weights", "use `bf16` or `fp16`"),
        (trainer.is_fsdp_enabled, "`fsdp` in a `Trainer`", sharded),
        (trainer.is_deepspeed_enabled, "`deepspeed`", sharded),
        (isinstance(test, dict), "a dictionary as `eval_dataset`", "pass one data set"),
        (test is not None and length(test) is None, "an `eval_dataset` without a length", "pass a list of examples"),
    ]
    for is_present, feature, remedy in problems:
        if is_present:
            raise UnsupportedTrainer(f"{feature} cannot be federated; {remedy}")
