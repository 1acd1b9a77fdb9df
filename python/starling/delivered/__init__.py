"""The code that runs a delivered bundle inside its confinement. It is not part of the public API."""
