"""Compares the forecasts of `skiff what-if` with what the same changes do on the stock control plane."""
