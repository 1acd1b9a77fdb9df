"""Runs any run file in the simulator or on real processes, and compares the result with a pooled reference."""
