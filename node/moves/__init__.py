"""Move instances to another cluster member or another storage pool.

The target fetches the data unless it is on a shared pool, restores the processes of a live move, and then commits the
transaction that makes it the owner. In a live move, the instance stays frozen until that outcome is known.

A member deletes its copy of the data only when the instance's record shows that the instance is on another member or
pool, and the member that it names confirms that it has the data. This makes an interrupted move safe.
"""
