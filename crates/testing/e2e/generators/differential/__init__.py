"""A seeded generator of requests that compares Skiff's API server with the stock one. See docs/development/comparisons.md."""
