"""Launch application containers, and read their output and exit status."""

import shlex
from typing import Any

from tests.harness.daemons import Daemon, within
from tests.harness.oci_images import OciImage, shell
from tests.harness.registry import Registry


def script(text: str) -> dict[str, str]:
    """Return the configuration that runs a shell script instead of the image's command."""
    return {"oci.entrypoint": shlex.join(["sh", "-c", text])}


def create(member: Daemon, registry: Registry, name: str, image: OciImage | None = None, **fields: Any) -> None:
    """Create an application on a member, by default from the image with a shell."""
    reference = f"{name if image else 'shell'}:1"
    registry.push(reference, image or shell())
    query = f"?target={member.name}" if member.get("/1.0/cluster")["enabled"] else ""
    body = {"name": name, "source": registry.source(reference), **fields}
    member.call("POST", f"/1.0/instances{query}", body, timeout=300)


def launch(member: Daemon, registry: Registry, name: str, image: OciImage | None = None, **fields: Any) -> None:
    """Create an application and start it."""
    create(member, registry, name, image, **fields)
    change_state(member, name, "start")


def change_state(member: Daemon, name: str, action: str) -> None:
    """Start an instance, or stop or restart it cleanly."""
    member.put(f"/1.0/instances/{name}/state", {"action": action, "timeout": -1})


def output(member: Daemon, name: str) -> str:
    """Return the end of an instance's console log."""
    return member.request("GET", f"/1.0/instances/{name}/console")[2].decode().replace("\r", "")


def wait_for_output(member: Daemon, name: str, text: str, count: int = 1) -> str:
    """Wait until the log contains a text `count` times, and return the log."""
    within(60, f"{name} prints {text!r}", lambda: output(member, name).count(text) >= count)
    return output(member, name)


def wait_for_exit(member: Daemon, name: str, status: int = 0) -> str:
    """Wait until an application has an exit status, check it, and return the log."""
    url = f"/1.0/instances/{name}/state"
    # One reading, because a restart removes the status.
    state = within(60, f"{name} exits", lambda: "exit_status" in (current := member.get(url)) and current)
    assert state["exit_status"] == status, output(member, name)
    return output(member, name)


def run_in(member: Daemon, name: str, text: str) -> str:
    """Run a shell script in an instance, and return its stripped output."""
    return member.lxc("exec", "-T", name, "--", "sh", "-ec", text).stdout.decode().strip()


def addresses(member: Daemon, name: str, interface: str = "eth0") -> list[str]:
    """Return the global addresses of an interface."""
    found = member.get(f"/1.0/instances/{name}/state")["network"][interface]["addresses"]
    return [address["address"] for address in found if address["scope"] == "global"]


def resolve(member: Daemon, client: str, name: str) -> set[str]:
    """Return the addresses of a name in an instance. An error for either IP version makes musl find none."""
    text = run_in(member, client, f"nslookup {name} 2>&1 || true")
    found = {line.split()[1] for line in text.partition("Name:")[2].splitlines() if line.startswith("Address")}
    return set() if "NXDOMAIN" in text or "REFUSED" in text else found


def wait_for_name(member: Daemon, client: str, name: str, expected: set[str]) -> None:
    """Wait until a name resolves to exactly these addresses in an instance."""
    within(30, f"{name} resolves to {expected}", lambda: resolve(member, client, name) == expected)
