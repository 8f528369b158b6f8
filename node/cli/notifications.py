"""The `lxd-node notification` commands."""

import sys
from urllib.parse import quote

import click

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.arguments import parse_settings
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import (
    confirm,
    echo,
    escape_unprintable,
    format_option,
    object_format_option,
    show,
    show_object,
    yes_option,
)

_ALL = "/1.0/notification-channels"
_SECRET_KEYS = ("webhook.url", "webhook.authorization", "smtp.password")
_ASK = "-"


@click.group()
def notification() -> None:
    """Send warnings, failovers and the loss of quorum to a webhook or by email."""


@notification.command("list")
@directory_option
@format_option
def list_channels(directory: str | None, style: str) -> None:
    """List the notification channels, and whether their messages arrive."""
    channels = Client(state_directory(directory)).request("GET", f"{_ALL}?recursion=1")
    show(channels, ("name", "type", "status", "last_sent_at", "error"), style)


@notification.command("show")
@directory_option
@object_format_option
@click.argument("name")
def show_channel(directory: str | None, style: str, name: str) -> None:
    """Show the channel NAME, without its secrets."""
    show_object(Client(state_directory(directory)).request("GET", _url(name)), style)


@notification.command()
@directory_option
@click.argument("name")
@click.argument("type", type=click.Choice(["webhook", "email"]))
@click.argument("settings", nargs=-1, metavar="[KEY=VALUE]...")
def add(directory: str | None, name: str, type: str, settings: tuple[str, ...]) -> None:
    """Add the notification channel NAME.

    An email channel needs the keys smtp.host, email.from and email.to.

    The command prompts for a webhook's URL and for the password of smtp.username, or reads them from standard input.
    """
    config = parse_settings(settings)
    if type == "webhook":
        config.setdefault("webhook.url", _ASK)
    elif config.get("smtp.username"):
        config.setdefault("smtp.password", _ASK)
    body = {"name": name, "type": type, "config": _with_secrets(config)}
    client = Client(state_directory(directory))
    client.request("POST", _ALL, body)
    command = shell_command("lxd-node notification test", client.prefix + name)
    echo(f"Added channel {name}. To try it, run: {command}")


@notification.command("set")
@directory_option
@click.argument("name")
@click.argument("settings", nargs=-1, required=True, metavar="KEY=VALUE...")
def set_keys(directory: str | None, name: str, settings: tuple[str, ...]) -> None:
    """Change keys of the channel NAME. An empty value unsets a key.

    For a secret, write KEY=-. The command then prompts for the value, or reads it from standard input.
    """
    Client(state_directory(directory)).request("PATCH", _url(name), {"config": _with_secrets(parse_settings(settings))})


@notification.command()
@directory_option
@click.argument("name")
@yes_option
def remove(directory: str | None, name: str, yes: bool) -> None:
    """Remove the channel NAME."""
    client = Client(state_directory(directory))
    kind = client.request("GET", _url(name))["type"]
    effect = f"The {kind} channel {name} will get no more notifications, and its secrets will be deleted"
    confirm(client, "Remove the channel?", yes, effect=effect, is_routine=True)
    client.request("DELETE", _url(name))


@notification.command()
@directory_option
@click.option("--target", metavar="MEMBER", default="", help="Send from this member instead of the leader.")
@click.argument("name", required=False)
def test(directory: str | None, target: str, name: str | None) -> int:
    """Send a test message to the channel NAME, or to all channels.

    The exit code is 1 if a message was not accepted.
    """
    client = Client(state_directory(directory))
    names = [name] if name else [channel["name"] for channel in client.request("GET", f"{_ALL}?recursion=1")]
    if not names:
        raise ApiError("There is no notification channel. Add one with: lxd-node notification add")
    exit_code = 0
    for channel_name in names:
        try:
            location = client.request("POST", f"{_url(channel_name)}/test?target={quote(target, safe='')}")["location"]
        except ApiError as error:
            echo(f"Error: {escape_unprintable(str(error))}", err=True)
            exit_code = 1
        else:
            echo(f"Sent a test message to {channel_name}" + ("" if location == "none" else f" from {location}"))
    return exit_code


def _with_secrets(config: dict[str, str]) -> dict[str, str]:
    """Return a configuration with the values of the secrets that are `-`. Standard input has one per line."""
    wanted = [key for key in _SECRET_KEYS if config.get(key)]
    for key in wanted:
        if config[key] != _ASK:
            raise click.UsageError(f"Other users can see the arguments of a command. Write {key}=- to enter the value")
    return config | {key: _read_secret(key) for key in wanted}


def _read_secret(key: str) -> str:
    value: str = click.prompt(key, hide_input=True) if sys.stdin.isatty() else sys.stdin.readline().rstrip("\r\n")
    if not value:
        raise click.UsageError(f"Standard input has no line with the value of {key}")
    return value


def _url(name: str) -> str:
    return f"{_ALL}/{quote(name, safe='')}"
