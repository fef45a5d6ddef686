"""Sends the same packets through Skiff's kube-proxy and the stock one."""
