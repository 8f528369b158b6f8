"""Create, change, start, stop, rename and delete instances. `lifecycle.py` has the operations on one instance."""
