"""Runs the same seeded pods and mishaps on Skiff's kubelet and on the stock one, and compares what they do."""
