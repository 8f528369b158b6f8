"""What the simulation puts in the place of the kernel, the network and other programs.

Each module has a function `install`, which adds its replacements to a `Patches` object.
"""
