"""Build the shell commands that messages suggest.

Administrators paste these commands as root, and tenants choose many of the names in them. So every suggested command
that contains a variable comes from `shell_command`.
"""

import re
import shlex

_NEEDS_ESCAPES = re.compile(r"""["'$`\\!]|[.,:] """)
"""Single quotes are not enough for these. A message may put the command in double quotes, within which the shell
still expands some of these characters. The others look like the end of the command to a reader and to the web UI."""
_PLAIN_BYTE = re.compile(rb"[\w@%+=./-]")


def shell_command(program: str, /, *arguments: str, flags: str = "", **options: str) -> str:
    """Return a command line in which the shell and the program take each argument and option value literally.

    Args:
        program: The program and its subcommands, such as `lxc config set`. This text is not quoted.
        arguments: The positional arguments. If any begins with a hyphen, they all come last, after `--`.
        flags: Constant options, such as `--force`. This text is not quoted.
        options: `target="m1"` becomes `--target m1`. An option with an empty value is left out.
    """
    positional = [quote_word(argument) for argument in arguments]
    named = [f"--{name} {quote_word(value)}" for name, value in options.items() if value]
    if flags:
        named.insert(0, flags)
    if any(argument.startswith("-") for argument in arguments):
        return " ".join([program, *named, "--", *positional])
    return " ".join([program, *positional, *named])


def quote_word(word: str) -> str:
    """Quote a word for bash or zsh, for a message that suggests only an option. An ordinary name stays as it is."""
    if word.isprintable() and not _NEEDS_ESCAPES.search(word):
        return shlex.quote(word)
    encoded = word.encode(errors="surrogateescape")
    escaped = "".join(chr(byte) if _PLAIN_BYTE.match(bytes([byte])) else f"\\x{byte:02x}" for byte in encoded)
    return f"$'{escaped}'"
