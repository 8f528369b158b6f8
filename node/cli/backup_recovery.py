"""The `lxd-node backup recover` command."""

import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import click

from lxdnode.drivers.config import format_size
from lxdnode.drivers.suggestions import quote_word
from lxdnode.node.cli.arguments import parse_settings
from lxdnode.node.cli.backup_targets import Login, login_options, read_key, run_operation
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import (
    TIME_FORMAT,
    confirm,
    echo,
    escape_unprintable,
    format_time,
    progress,
    show,
    yes_option,
)

_RECOVERY = "/internal/backup-recovery"
_STANDALONE = "none"
_AGAIN = "lxd-node backup recover"
_TIME = click.DateTime([*click.DateTime().formats, TIME_FORMAT])


@click.command()
@directory_option
@click.option(
    "--key-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The file with the encryption key of the backups.",
)
@login_options
@click.option(
    "--config",
    "settings",
    multiple=True,
    metavar="KEY=VALUE",
    help="A setting of the backup target, such as s3.region.",
)
@click.option(
    "--pool",
    "pools",
    multiple=True,
    metavar="NAME=DRIVER[:SOURCE]",
    help="Recreate this pool with another driver or source.",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    metavar="OLD=NEW",
    help="Restore the instances and volumes of the member OLD on the member NEW.",
)
@click.option(
    "--before",
    type=_TIME,
    metavar="TIME",
    help="Ignore the backups after this time in UTC, such as 2027-01-31T18:00:00.",
)
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@click.option(
    "--configuration-only",
    is_flag=True,
    help="Restore only the configuration, so that other servers can join before the instances are restored.",
)
@click.option(
    "--old-cluster-is-gone",
    is_flag=True,
    help="Finish the recovery: start the instances, and resume backups and pruning.",
)
@click.option("--ignore-failures", is_flag=True, help="Finish the recovery even if some objects cannot be restored.")
@yes_option
@click.argument("location", required=False)
def recover(
    directory: str | None,
    key_file: Path | None,
    login: Login,
    settings: tuple[str, ...],
    pools: tuple[str, ...],
    members: tuple[str, ...],
    before: datetime | None,
    dry_run: bool,
    configuration_only: bool,
    old_cluster_is_gone: bool,
    ignore_failures: bool,
    yes: bool,
    location: str | None,
) -> None:
    """Recover a whole cluster from the repository at LOCATION, on a newly installed server.

    The command shows a plan, and then restores the configuration and the workloads.

    You can rehearse a recovery: until you run the command with --old-cluster-is-gone, it starts nothing and does not
    change the repository.

    If the recovery is interrupted, run the command again. You can omit LOCATION once the configuration is restored.
    """
    client = Client(state_directory(directory))
    body: dict[str, Any] = {"members": parse_settings(members)}
    if location:
        fields = login.fields(location)
        fields["config"] |= parse_settings(settings)
        limit = before.replace(tzinfo=UTC).timestamp() if before else 0
        body |= {"location": location, "key": read_key(key_file), "before": limit, **fields}
    plan = _plan(client, body)
    new_pools = _parse_pools(pools, plan)
    _show_plan(client, plan, new_pools)
    if dry_run:
        return
    if not (plan["is_begun"] and all(step["is_done"] for step in plan["steps"])):
        question = "Continue?" if plan["is_begun"] else "This replaces the configuration of this server. Continue?"
        confirm(client, question, yes)
    if not plan["is_begun"]:
        _restore_configuration(client, body | {"configuration": plan["configuration"]}, new_pools)
        plan = _plan(client, {"members": body["members"]})
    run_operation(client, "listing the backups", "POST", f"{_RECOVERY}/catalog")
    if configuration_only:
        echo(f"Let the other servers join the cluster now, and then run: {_AGAIN}")
        return
    failures = _restore_workloads(client, plan)
    if failures and not ignore_failures:
        raise ApiError(
            f"{failures} objects were not restored. "
            f"Fix the errors above and run {_AGAIN} again, or add --ignore-failures"
        )
    if old_cluster_is_gone:
        _confirm(client, plan)
    else:
        echo("Nothing has been started, and the repository is unchanged. You can start instances to try them.")
        echo(f"When the old cluster is certainly gone, run: {_AGAIN} --old-cluster-is-gone")


def _plan(client: Client, body: dict[str, Any]) -> Any:
    with progress("reading the repository"):
        return client.request("POST", f"{_RECOVERY}/plan", body)


def _parse_pools(pools: tuple[str, ...], plan: Any) -> dict[str, tuple[str, str]]:
    """Return (driver, source) by pool name."""
    parsed = {name: value.partition(":")[::2] for name, value in parse_settings(pools).items()}
    known = [pool["name"] for pool in plan["pools"]]
    if unknown := sorted(parsed.keys() - set(known)):
        raise click.UsageError(f'The old cluster had no pool "{unknown[0]}". Its pools were: {", ".join(known)}')
    return parsed


def _members(step: Any, is_begun: bool) -> str:
    new = step["member"] if is_begun and step["member"] != _STANDALONE else "this server"
    return new if step["source"] == _STANDALONE else f"{step['source']} -> {new}"


def _show_plan(client: Client, plan: Any, new_pools: dict[str, tuple[str, str]]) -> None:
    state = "has been restored" if plan["is_begun"] else "will be restored"
    echo(f"The configuration of {format_time(plan['created_at'])} {state}")
    present = {pool["name"]: pool["driver"] for pool in client.request("GET", "/1.0/storage-pools?recursion=1")}
    pools_to_create = [] if plan["is_begun"] else plan["pools"]
    for pool in pools_to_create:
        name = pool["name"]
        if name in present:
            fate = f"uses the existing {present[name]} pool"
        elif name in new_pools:
            fate = f"becomes {' on '.join(filter(None, new_pools[name]))}"
        elif pool["can_recreate"]:
            fate = "is created again in the state directory"
        else:
            fate = f"needs --pool {quote_word(name)}=DRIVER[:SOURCE]"
        echo(escape_unprintable(f"Pool {name} ({' on '.join([pool['driver'], *pool['sources'][:1]])}) {fate}"))
        driver = present.get(name) or (new_pools[name][0] if name in new_pools else pool["driver"])
        if driver == "dir" and pool["limited_projects"]:
            warning = (
                f"Warning: these projects have limits.disk, and cannot be restored into dir pool {name} unless its "
                f"file system has project quotas: {', '.join(pool['limited_projects'])}. Use another driver, or unset "
                "the limits after --configuration-only"
            )
            echo(escape_unprintable(warning))
    rows = [
        step
        | {
            "backup_of": format_time(step["created_at"]) if step["backup"] else "none: it is created empty",
            "size": format_size(step["size"]),
            "member": _members(step, plan["is_begun"]),
            "volumes": " ".join(step["volume_names"].values()) if step["kind"] == "instance" else "",
            "done": step["is_done"],
        }
        for step in plan["steps"]
    ]
    show(rows, ("kind", "project", "name", "volumes", "backup_of", "size", "member", "done"), "table")
    for name in plan["lost"]:
        echo(escape_unprintable(f"There is no backup of {name}"))


def _restore_configuration(client: Client, body: dict[str, Any], new_pools: dict[str, tuple[str, str]]) -> None:
    for name, (driver, source) in new_pools.items():
        if not client.exists(f"/1.0/storage-pools/{quote(name, safe='')}"):
            pool = {"name": name, "driver": driver, "config": {"source": source} if source else {}}
            client.request("POST", "/1.0/storage-pools", pool)
    with progress("restoring the configuration"):
        problems = client.request("POST", _RECOVERY, body)
    echo("Restored the configuration")
    for problem in problems:
        echo(escape_unprintable(f"Warning: this server cannot set up {problem}"), err=True)


def _restore_workloads(client: Client, plan: Any) -> int:
    """Carry out the remaining steps, and return how many have failed."""
    is_clustered = client.request("GET", "/1.0/cluster")["enabled"]
    failures = 0
    for step in plan["steps"]:
        if step["is_done"]:
            continue
        name = escape_unprintable(f"{step['kind']} {step['project']}/{step['name']}")
        try:
            _carry_out(client, step, name, {"target": step["member"]} if is_clustered else {})
        except ApiError as error:
            if not error.code:  # The daemon is gone.
                raise ApiError(f"{error}. Then run {_AGAIN}") from error
            echo(f"Error: cannot restore {name}: {escape_unprintable(str(error))}", err=True)
            failures += 1
        else:
            step["is_done"] = True
            echo(f"Restored {name}")
    return failures


def _carry_out(client: Client, step: Any, label: str, query: dict[str, str]) -> None:
    from lxdnode.drivers.storage.keys import BLOCK, known_volume_keys  # A client's installation cannot import it.

    if empty := step["empty"]:
        query = query | {"project": step["project"]}
        path = f"/1.0/storage-pools/{quote(empty['pool'], safe='')}/volumes/custom?{urlencode(query)}"
        driver = client.request("GET", f"/1.0/storage-pools/{quote(empty['pool'], safe='')}")["driver"]
        config = known_volume_keys(BLOCK if empty["content_type"] == "block" else driver, empty["config"])
        client.request("POST", path, empty | {"name": step["name"], "config": config})
        return
    body = {field: step[field] for field in ("project", "volume", "volume_names")}
    body |= {"name": "" if step["kind"] == "image" else step["name"], "keep_volumes": True, "keep_addresses": True}
    path = f"/1.0/offsite-backups/{step['backup']}/restore?{urlencode(query)}"
    run_operation(client, f"restoring {label}", "POST", path, body)


def _confirm(client: Client, plan: Any) -> None:
    """Start what was running, and then end the pause, so that an interruption in between can be resumed."""
    instances = []
    for step in plan["steps"]:
        if step["was_running"] and step["is_done"]:
            query = urlencode({"project": step["project"]})
            instances.append(client.request("GET", f"/1.0/instances/{quote(step['name'], safe='')}?{query}"))
    failed = []
    for instance in sorted(
        instances, key=lambda listed: -int(listed["expanded_config"].get("boot.autostart.priority") or 0)
    ):
        name = escape_unprintable(f"{instance['project']}/{instance['name']}")
        path = f"/1.0/instances/{quote(instance['name'], safe='')}/state?{urlencode({'project': instance['project']})}"
        try:
            if instance["status"] == "Stopped":
                client.request("PUT", path, {"action": "start"})
                echo(f"Started {name}")
                time.sleep(max(int(instance["expanded_config"].get("boot.autostart.delay") or 0), 0))
        except ApiError as error:
            echo(f"Error: cannot start {name}: {escape_unprintable(str(error))}", err=True)
            failed.append(name)
    client.request("DELETE", _RECOVERY)
    echo("The recovery is complete. Backups, pruning and fixed addresses have resumed")
    echo("To protect the recovered cluster now, run: lxd-node backup run")
    if failed:
        raise ApiError(
            f'These instances did not start: {", ".join(failed)}. Correct their devices, and use "lxd-node start"'
        )
