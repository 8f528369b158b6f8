"""The daemon's log: one line a record, on the standard error or in a file, and every record to those who listen."""

import logging
import os
import re
import sys
from contextlib import suppress
from typing import TextIO, cast

import structlog
from structlog.typing import Processor

_SECRET = re.compile(r"(?<=[?&]secret=)\w+")
"""That of a token, in the URL of a request that has failed: it is not used up then."""


def configure(level: str, logfile: str | None, listeners: Processor) -> None:
    """Writes records from `level` (debug, info, warning) on; `listeners` gets all of them, before any is left out."""
    least = getattr(logging, level.upper())
    out = os.open(logfile, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640) if logfile else sys.stderr.fileno()
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            listeners,
            _from(least),
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            structlog.dev.ConsoleRenderer(colors=os.isatty(out)),
        ],
        logger_factory=structlog.WriteLoggerFactory(cast(TextIO, _Out(out))),
        cache_logger_on_first_use=True,
    )


class _Out:
    """Where lines go. One that cannot be written, as the disk is full, is lost: whoever has something to say must not
    fail for it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, text: str) -> None:
        with suppress(OSError):
            os.write(self._descriptor, _SECRET.sub("(hidden)", text).encode(errors="replace"))

    def flush(self) -> None:
        """Nothing is held back."""


def _from(least: int) -> Processor:
    def drop_lower(_logger: object, method: str, record: structlog.typing.EventDict) -> structlog.typing.EventDict:
        if getattr(logging, str(record["level"]).upper(), logging.ERROR) < least:
            raise structlog.DropEvent
        return record

    return drop_lower
