"""Keep a protected instance from running on two members at once (node/failover/DESIGN.md).

A member runs protected instances only while it holds a lease, which is a time-limited permission that it must keep
renewing. If the lease runs out, the member's fence kills those instances, so that another member can safely start them.
"""
