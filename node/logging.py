"""Configure daemon logging to stderr or a file, and forward every record to event listeners."""

import logging
import os
import re
import sys
from contextlib import suppress
from typing import TextIO, cast

import structlog
from structlog.typing import Processor

_SECRET = re.compile(r"(?<=[?&]secret=)\w+")
"""Matches a token secret in a logged URL. After a failed request, the token is still valid."""


def configure(level: str, logfile: str | None, listeners: Processor) -> None:
    """Set up logging at `level` (debug, info or warning). `listeners` receives all records regardless of level."""
    min_level = getattr(logging, level.upper())
    out = os.open(logfile, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640) if logfile else sys.stderr.fileno()
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            listeners,
            _level_filter(min_level),
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            structlog.dev.ConsoleRenderer(colors=os.isatty(out)),
        ],
        logger_factory=structlog.WriteLoggerFactory(cast(TextIO, _LogOutput(out))),
        cache_logger_on_first_use=True,
    )


class _LogOutput:
    """Log output that redacts secrets and ignores write errors, so that a full disk does not fail the caller."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, text: str) -> None:
        with suppress(OSError):
            os.write(self._descriptor, _SECRET.sub("(hidden)", text).encode(errors="replace"))

    def flush(self) -> None:
        """Do nothing: writes are unbuffered."""


def _level_filter(min_level: int) -> Processor:
    def drop_lower(_logger: object, method: str, record: structlog.typing.EventDict) -> structlog.typing.EventDict:
        if getattr(logging, str(record["level"]).upper(), logging.ERROR) < min_level:
            raise structlog.DropEvent
        return record

    return drop_lower
