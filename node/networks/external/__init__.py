"""The forwards and load balancers of overlays, whose listen addresses belong to the cluster.

Such a listen address is called an external address in the code, and a fixed address in the manual. One member at a
time, the holder, answers for the address on the LAN and passes its traffic on to the backends, which are instances on
any member.
"""
