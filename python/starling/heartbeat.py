"""Reports progress for training code that does not report its own steps, such as one long call of `fit`."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from starling.model import Cancelled, Report

# Seconds between two reports. A coordinator logs a worker as stuck after 30 s without one.
INTERVAL = 5.0
# The share of one processor below which the process counts as blocked.
IDLE_LOAD = 0.02


@contextmanager
def heartbeat(report: Report) -> Iterator[None]:
    """Reports one step for each interval in which the block uses the processor, and a last step when it completes.

    Code that is blocked, for example on a lock or a network share, reports nothing and is still logged as stuck. The
    last report raises `Cancelled` if the round has ended meanwhile.
    """
    done, steps = threading.Event(), 0

    def beat() -> None:
        nonlocal steps
        used = time.process_time()
        with suppress(Cancelled):
            while not done.wait(INTERVAL):
                before, used = used, time.process_time()
                if used - before > IDLE_LOAD * INTERVAL:
                    steps += 1
                    report(steps)

    thread = threading.Thread(target=beat, name="starling-heartbeat", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    report(steps + 1)
