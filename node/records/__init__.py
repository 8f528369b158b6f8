"""The schema of the cluster database: every table, its record type, and the configuration keys of instances.

Any package above the store may read any record. The transaction functions that change a record are in the package of
its subject, usually in `db.py`. doc/development/architecture.md, "Records", has a diagram.
"""
