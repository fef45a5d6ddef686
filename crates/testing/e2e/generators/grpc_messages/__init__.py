"""Checks the hand-written protobuf messages and gRPC paths against the definitions that the stock programs embed."""
