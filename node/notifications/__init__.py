"""Notifications: send the findings of the diagnostic checks and the loss of quorum to webhooks and by email."""
