"""Marks for the tests that run only on request. `conftest.py` skips them otherwise."""

import os

import pytest

NIGHTLY = pytest.mark.nightly
#: A full run of a research example, which takes minutes. Its short form must be in another tier.
ON_DEMAND = pytest.mark.on_demand

#: Binaries of the two releases that `.ci/nightly mixed-release` builds: an older one and the last one.
RELEASED = os.getenv("STARLING_RELEASED_PROGRAM", "")
LAST_RELEASED = os.getenv("STARLING_LAST_RELEASED_PROGRAM", "")
NEEDS_RELEASE = pytest.mark.mixed_release
