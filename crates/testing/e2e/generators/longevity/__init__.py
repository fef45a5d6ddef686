"""Generated workloads that a server must outlast. See docs/soak.md."""
