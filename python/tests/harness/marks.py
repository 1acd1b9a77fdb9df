"""Marks for the tests that run only on request."""

import os

import pytest

NIGHTLY = pytest.mark.skipif(os.getenv("STARLING_NIGHTLY") != "1", reason="trains for long; set STARLING_NIGHTLY=1")

RELEASED = os.getenv("STARLING_RELEASED_PROGRAM", "")
NEEDS_RELEASE = pytest.mark.skipif(not RELEASED, reason="set STARLING_RELEASED_PROGRAM to the last release's binary")
