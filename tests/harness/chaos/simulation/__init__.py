"""A deterministic simulation of three daemons, in one thread and on a virtual clock. See DESIGN.md."""
