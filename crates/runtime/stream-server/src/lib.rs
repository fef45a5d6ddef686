//! The streaming server for exec, attach and port forwarding.
