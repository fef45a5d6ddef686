"""Ending a program whose daemon threads use TLS."""

import os
import sys
from typing import NoReturn


def exit_now(has_passed: bool) -> NoReturn:
    """Skips the exit handlers. OpenSSL's frees what a daemon thread may still be using, which crashes the process."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0 if has_passed else 1)
