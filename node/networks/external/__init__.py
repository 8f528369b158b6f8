"""The forwards and load balancers of overlays, whose listen addresses belong to the cluster."""
