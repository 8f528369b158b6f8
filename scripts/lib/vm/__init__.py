"""The lab: a disposable Debian 12 virtual machine for tests that need kernel features. See doc/development/lab.md."""
