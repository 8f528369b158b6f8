"""Run virtual machines with QEMU."""
