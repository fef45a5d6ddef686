//! Connects pod sandboxes to the network.
