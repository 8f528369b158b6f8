"""Refuse passwords that are easy to guess. As in NIST SP 800-63B, no kind of character is required."""

import trio

from lxdnode.node.errors import Invalid

MIN_LENGTH = 12
MAX_LENGTH = 1024
_RATED_LENGTH = 32
"""Characters at the start of a password that are rated. For 64 unusual characters, zxcvbn takes seconds."""
_MIN_SCORE = 3
"""On zxcvbn's scale, this stands for at least 10^8 guesses."""


async def check(password: str, name: str, limiter: trio.CapacityLimiter) -> None:
    """Raise Invalid unless a password is good enough for the account `name`.

    Args:
        limiter: Must admit one thread at a time, because zxcvbn keeps `name` in a global variable.
    """
    if not MIN_LENGTH <= len(password) <= MAX_LENGTH:
        raise Invalid(f"The password must have {MIN_LENGTH} to {MAX_LENGTH} characters")
    if await trio.to_thread.run_sync(_score, password[:_RATED_LENGTH], name, limiter=limiter) < _MIN_SCORE:
        raise Invalid("The password is too common or too easy to guess. Use several unrelated words")


def _score(password: str, name: str) -> int:
    from zxcvbn import zxcvbn  # Its word lists take about 15 MiB.

    return int(zxcvbn(password, [name, "lxd-node"])["score"])
