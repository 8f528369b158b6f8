"""Look up the members of the cluster, check whether they are online, and connect to them.

Adding and removing members is the job of `node/cluster_admin/`.
"""
