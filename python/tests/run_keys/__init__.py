"""A case for every run-file key, and the scenarios in which `test_run_keys.py` tries it."""
