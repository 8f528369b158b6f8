"""Off-site repositories, which restic reads and writes from inside the sandbox."""
