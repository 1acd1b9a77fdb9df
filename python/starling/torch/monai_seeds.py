"""Seeds MONAI's random transforms, which ignore the global generators."""

from __future__ import annotations

import sys
from typing import Any

from starling.torch.reachable import Reachable


class MonaiGenerators:
    """The generators of the MONAI transforms that a data set or a `collate_fn` can reach."""

    def __init__(self, *roots: Any) -> None:
        # The attribute table that holds each generator, and the number of its random stream.
        self._streams: list[tuple[Any, int]] = []
        transforms = sys.modules.get("monai.transforms")
        if transforms is None:
            return
        shared = transforms.Randomizable  # A transform outside a `Compose` uses the generator of this class.
        first_with_state: dict[tuple[bytes, int], int] = {}
        tables = [table for table in Reachable(roots, data_sets=True).containers if type(table) is dict]
        for table in [vars(shared), *tables]:
            if isinstance(table.get("R"), type(shared.R)):
                # Transforms that were seeded alike must stay in step, such as those of an image and of its mask.
                _, key, position, *_ = table["R"].get_state()
                stream = first_with_state.setdefault((key.tobytes(), position), len(self._streams))
                self._streams.append((table, stream))

    def seed(self, seed: int) -> None:
        """Derives the state of every generator from `seed`."""
        for table, stream in self._streams:
            table["R"].seed([*divmod(seed % 2**64, 2**32), stream])
