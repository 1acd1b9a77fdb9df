"""Marks for the tests that run only on request. `conftest.py` skips them otherwise."""

import os

import pytest

NIGHTLY = pytest.mark.nightly

#: A binary of the release that `.ci/nightly mixed-release` builds.
RELEASED = os.getenv("STARLING_RELEASED_PROGRAM", "")
NEEDS_RELEASE = pytest.mark.mixed_release
