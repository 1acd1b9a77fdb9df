"""Generates a federation from a seed, runs a task with a known pooled answer on it, and checks the result."""
