"""Generated workloads that a server must outlast. See docs/development/soak.md."""
