"""Sends the same queries to Skiff's DNS server and to CoreDNS."""
