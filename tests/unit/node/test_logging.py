"""Logging must never raise in the caller."""

import structlog

from lxdnode.node.machinery import logging


def test_logging_to_full_disk_does_not_raise() -> None:
    before = structlog.get_config()
    try:
        logging.configure("info", "/dev/full", lambda logger, method, record: record)
        structlog.get_logger("test").warning("nobody can read this")
    finally:
        structlog.configure(**before)
