"""Notifications: send the findings of the health checks and the loss of quorum to webhooks and by email."""
