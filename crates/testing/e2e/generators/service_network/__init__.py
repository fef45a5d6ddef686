"""Compares Skiff's cluster DNS with CoreDNS, and its kube-proxy with the stock one, on seeded Services."""
