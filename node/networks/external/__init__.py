"""Fixed addresses: the listen addresses of the forwards and load balancers of overlays, which belong to the cluster.

Identifiers in the code call them external addresses. One member at a time, the holder, answers for an address on the
LAN and passes its traffic on to the backends, which are instances on any member.
"""
