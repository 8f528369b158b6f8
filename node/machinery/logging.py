"""Configure daemon logging to stderr, the journal or a file, and forward every record to event listeners."""

import logging
import os
import re
import sys
from contextlib import suppress
from typing import TextIO, cast

import structlog
from structlog.typing import Processor

from lxdnode.node.machinery import systemd

_SECRET = re.compile(r"(?<=[?&]secret=)\w+")
"""Matches a token secret in a logged URL. After a failed request, the token is still valid."""
_SYSLOG_PRIORITIES = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}


def configure(level: str, logfile: str | None, listeners: Processor) -> None:
    """Set up logging at `level` (debug, info or warning). `listeners` receives all records regardless of level.

    A record with `at_any_level=True` is written whatever the level. That is for what an operator may need to trace
    afterwards, but is no cause for a warning.
    """
    min_level = getattr(logging, level.upper())
    out = os.open(logfile, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640) if logfile else sys.stderr.fileno()
    render: list[Processor] = [structlog.processors.format_exc_info]
    if systemd.is_journal(out):
        render.append(_journal_renderer())
    else:
        render.append(structlog.processors.TimeStamper(fmt="iso", utc=True))
        render.append(structlog.dev.ConsoleRenderer(colors=os.isatty(out)))
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            _level_filter(min_level, listeners),
            *render,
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


def _journal_renderer() -> Processor:
    """Return a renderer that starts each line with its syslog priority. The journal records the time itself."""
    console = structlog.dev.ConsoleRenderer(colors=False)

    def render(logger: object, method: str, record: structlog.typing.EventDict) -> str:
        priority = _SYSLOG_PRIORITIES.get(record.pop("level"), _SYSLOG_PRIORITIES["error"])
        return "\n".join(f"<{priority}>{line}" for line in console(logger, method, record).splitlines())

    return render


def _level_filter(min_level: int, listeners: Processor) -> Processor:
    def drop_lower(logger: object, method: str, record: structlog.typing.EventDict) -> structlog.typing.EventDict:
        at_any_level = record.pop("at_any_level", False)
        listeners(logger, method, record)
        if not at_any_level and getattr(logging, str(record["level"]).upper(), logging.ERROR) < min_level:
            raise structlog.DropEvent
        return record

    return drop_lower
