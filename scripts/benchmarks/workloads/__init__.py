"""Workloads for scripts/bench-load that measure a whole control plane from outside. They need a disposable cluster."""
