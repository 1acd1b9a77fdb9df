"""Converts the result of a LoRA run to an adapter folder that `PeftModel.from_pretrained` loads.

Install the dependencies with `pip install "./python[peft]"`.
"""

from __future__ import annotations

import os

from starling.extras import needs_extra

with needs_extra("peft"):
    import torch
    from peft import PeftModel, get_peft_model_state_dict

from starling.torch.adapter import Adapter
from starling.torch.files import load, module_of

__all__ = ["save_adapter"]


def save_adapter(model: PeftModel | Adapter, weights: str | os.PathLike[str], folder: str | os.PathLike[str]) -> None:
    """Loads a run's weights into a PEFT model, and saves its adapter with `adapter_config.json`.

    The coordinator does not know the adapter's configuration, so the model supplies it.

    Args:
        model: A new PEFT model that is built as on the workers, or a `Torch` or `Own` that wraps one.
        weights: A safetensors file from `starling run export` or from a simulation's output folder.
        folder: The folder to write.

    Raises:
        TypeError: If the model is not a `PeftModel`.
        ValueError: If the weights do not match the model, or the run trained a tensor that an adapter cannot hold.

    Example:
        >>> from starling.peft import save_adapter
        >>> save_adapter(get_peft_model(base, config), "model.safetensors", "adapter")  # doctest: +SKIP
    """
    module = module_of(model)
    if not isinstance(module, PeftModel):
        raise TypeError(f"expected a `PeftModel` from `get_peft_model`, not `{type(module).__name__}`")
    buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}
    load(module, weights)
    # PEFT saves the output of a prompt encoder instead of its parameters.
    trained: dict[str, torch.Tensor] = {
        name: part for name, part in module.named_parameters() if part.requires_grad and "prompt_encoder." not in name
    }
    trained |= {name: buffer for name, buffer in module.named_buffers() if not torch.equal(buffer, buffers[name])}
    saved = [
        tensor
        for adapter in module.peft_config
        for tensor in get_peft_model_state_dict(module, adapter_name=adapter).values()
    ]
    addresses = {tensor.data_ptr() for tensor in saved}
    for name, tensor in trained.items():
        if tensor.data_ptr() not in addresses and not any(torch.equal(tensor, other) for other in saved):
            raise ValueError(
                f"the run trained `{name}`, which the adapter would not contain; list its module in the "
                "`modules_to_save` of the PEFT configuration, or load the whole result with `starling.torch.load`"
            )
    module.save_pretrained(os.fspath(folder))
