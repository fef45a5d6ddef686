"""Runs generated scenarios against Skiff's controllers and scheduler and against the stock ones; see docs/development/comparisons.md."""
