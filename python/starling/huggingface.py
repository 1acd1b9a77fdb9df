"""Federates a Hugging Face `Trainer`.

The trainer's `max_steps` or `num_train_epochs` is the length of one round. Its learning rate schedule spans all rounds
of the run, its optimiser keeps its state, and each round continues the data where the previous one stopped.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from starling.extras import needs_extra
from starling.model import Unsupported
from starling.wire import Json

with needs_extra("huggingface"):
    from transformers import Trainer, TrainerCallback

    from starling.torch.attributes import override_attributes
    from starling.torch.batch_stream import BatchStream, SizedStreamView, StreamView, length
    from starling.torch.custom_loop import select
    from starling.torch.trainer_model import TrainerModel

__all__ = ["HuggingFaceModel", "federate"]

# Entries of `Trainer.evaluate` that describe the machine instead of the model.
TIMINGS = ("runtime", "_per_second", "_time", "_delta")
# Schedulers that step after an evaluation instead of after each optimiser step.
METRIC_SCHEDULERS = ("ReduceLROnPlateau", "GreedyLR")


def federate(trainer: Trainer, *, examples: int | None = None, **flags: Any) -> None:
    """Replaces `trainer.train()`: trains as a federated worker until the run ends.

    Afterwards, `trainer.model` holds the run's final model. Under `torchrun`, all ranks together count as one worker.

    Args:
        trainer: The trainer. Its `max_steps` or `num_train_epochs` is the length of one round.
        examples: The number of training examples. Required if the training data set has no length.
        **flags: Flags of `starling worker`, as for `starling.work`. `until_done` is true by default.

    Raises:
        ValueError: If the trainer uses a feature that cannot be federated.
        ExitError: If the binary fails.

    Example:
        >>> from starling.huggingface import federate
        >>> federate(trainer, name="site-3", coordinator="https://fl.example.org:7077")  # doctest: +SKIP
    """
    HuggingFaceModel(trainer, examples=examples)._federate(flags)


class HuggingFaceModel(TrainerModel):
    """Wraps a `Trainer` as a model for `starling.simulate`, which partitions its training data among the clients.

    Args:
        trainer: The trainer, as for `federate`.
        examples: The number of training examples. Required if the training data set has no length.

    Raises:
        ValueError: If the trainer uses a feature that cannot be federated.

    Example:
        >>> import starling
        >>> from starling.huggingface import HuggingFaceModel
        >>> history = starling.simulate(HuggingFaceModel(trainer), "run.toml", clients=4)  # doctest: +SKIP
    """

    def __init__(self, trainer: Trainer, *, examples: int | None = None) -> None:
        self._trainer: Any = trainer
        _check_supported(self._trainer)
        module: Any = trainer.model
        super().__init__(module, trainer.train_dataset, trainer.eval_dataset, examples)
        self._user_optimizers = self._trainer.optimizer, self._trainer.lr_scheduler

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
        trainer, model = self._trainer, self
        batches = stream.epoch_length
        loader = StreamView(stream, is_endless=True) if batches is None else SizedStreamView(stream, batches)
        create_scheduler = trainer.create_scheduler

        def create_run_scheduler(num_training_steps: int, *others: Any, **named: Any) -> Any:
            return create_scheduler(num_training_steps * settings["rounds"], *others, **named)

        class RoundCallback(TrainerCallback):
            def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
                scheduler = trainer.lr_scheduler
                follows_metric = any(kind.__name__ in METRIC_SCHEDULERS for kind in type(scheduler).__mro__)
                steps = None if follows_metric else settings["round"] * state.max_steps
                optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)  # Unwraps Accelerate's class.
                model._resume([optimizer], [(scheduler, steps)], settings, cleanup)

            def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
                while stream.delivered:  # The trainer fetches exactly the batches of one step.
                    model._records.add(stream.delivered.popleft())
                if not model.report_progress(state.global_step, state.max_steps):
                    control.should_training_stop = True

        callback = RoundCallback()
        trainer.add_callback(callback)
        cleanup.callback(trainer.remove_callback, callback)
        trainer.optimizer, trainer.lr_scheduler = self._user_optimizers
        with override_attributes(trainer, get_train_dataloader=lambda: loader, create_scheduler=create_run_scheduler):
            output = trainer.train()
        self.steps, self.loss = output.global_step, output.training_loss

    def _validate(self, indices: Sequence[int] | None) -> tuple[Mapping[str, float], int]:
        count = length(self._test) if indices is None else len(indices)
        metrics = self._trainer.evaluate(None if indices is None else select(self._test, indices))
        values = {
            name.removeprefix("eval_"): value
            for name, value in metrics.items()
            if name.startswith("eval_") and not name.endswith(TIMINGS) and isinstance(value, int | float)
        }
        return values, count or 0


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
            raise ValueError(f"{feature} cannot be federated; {remedy}")
