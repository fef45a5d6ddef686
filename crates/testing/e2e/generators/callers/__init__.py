"""Seeded callers, grants and request shapes, checked against the stock API server and against a model of the grants."""
