"""Check where the local paths of a Compose file really lead."""

import os
from pathlib import PurePosixPath

from lxdnode.node.cli.compose.local_files import LocalFiles


def is_below(path: str, parent: str) -> bool:
    """Return whether an absolute path is `parent` or lies below it, by their names alone."""
    return PurePosixPath(path).is_relative_to(parent)


def resolve(path: str, directory: str, files: LocalFiles) -> str:
    """Return where an absolute path leads, or raise ValueError if a symlink takes it out of the project's directory.

    A downloaded directory can have a symlink to any file of the host, which its Compose file would not show.

    Args:
        directory: The real path of the project's directory.
    """
    real = files.resolve(path)
    reached = "/"
    if not is_below(real, directory):
        for name in filter(None, path.split("/")):
            named = os.path.normpath(PurePosixPath(reached, name))
            following = files.resolve(named)
            if is_below(reached, directory) and following != named:
                raise ValueError(
                    f"{named} is a symlink that leads out of the Compose file's directory, to {real}. "
                    "If that is intended, name the real path"
                )
            reached = following
    return real


def relative(path: str, directory: str) -> str:
    """Return a path relative to the project's directory, or as it is if it lies outside."""
    return str(PurePosixPath(path).relative_to(directory)) if is_below(path, directory) else path


def label(path: str, directory: str) -> str:
    """Return a path as a Compose file would name it, such as `./data`."""
    name = relative(path, directory)
    return name if name == "." or name.startswith("/") else f"./{name}"
