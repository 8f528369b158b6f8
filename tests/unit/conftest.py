"""Keep Hypothesis from failing a test because the machine was busy, or the clone is read-only."""

import os

from hypothesis import HealthCheck, settings

settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")
if not os.access(".", os.W_OK):  # Hypothesis would warn that it cannot save failing examples, and warnings are errors.
    settings.register_profile("read-only", database=None)
    settings.load_profile("read-only")
