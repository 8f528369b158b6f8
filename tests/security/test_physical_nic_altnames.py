"""Container root adds alternative names to a physical NIC. The kernel keeps them when the NIC returns."""

import subprocess
from collections.abc import Iterator

import pytest

from tests.harness.attacks.guest import Guest
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.release

_NAMES = [b"taken0", b"\xff", *(b"%0120d" % number for number in range(450))]
"""With this many names, the kernel silently truncates a link dump at this interface."""


@pytest.fixture
def lent(guest: Guest) -> Iterator[None]:
    """Run the container with `own0` (altname `second0`) and add `_NAMES` to the NIC from inside."""
    ip = [*host_of(guest.server).enter, "ip", "link"]
    run(*ip, "add", "own0", "type", "veth", "peer", "name", "own1")
    run(*ip, "property", "add", "dev", "own0", "altname", "second0")
    run(*ip, "add", "later0", "type", "bridge")
    guest.add_devices(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
    guest.power("start")
    orders = b"".join(b"link property add dev phys0 altname %s\n" % name for name in _NAMES)
    subprocess.run([*_inside(guest), "ip", "-batch", "-"], input=orders, check=True)
    yield
    for name in ("own1", "later0"):
        run(*ip, "del", name, check=False)


@pytest.mark.usefixtures("lent")
@pytest.mark.parametrize("way", ["stop", "removal"])
def test_nic_returns_with_only_its_original_altnames(guest: Guest, way: str) -> None:
    guest.power("stop") if way == "stop" else guest.add_devices(own={"type": "none"})
    assert {"/1.0/networks/own0", "/1.0/networks/later0"} <= set(guest.server.get("/1.0/networks"))
    words = run(*host_of(guest.server).enter, "ip", "link", "show", "own0").split()
    assert words[words.index("altname") :] == ["altname", "second0"]


@pytest.mark.usefixtures("lent")
def test_nic_returns_if_its_host_name_is_an_altname(guest: Guest) -> None:
    """liblxc then cannot restore the name and leaves the NIC under a random one."""
    run(*_inside(guest), "ip", "link", "property", "add", "dev", "phys0", "altname", "own0")
    guest.power("stop")
    words = run(*host_of(guest.server).enter, "ip", "link", "show", "own0").split()
    assert (words[1], words[words.index("altname") :]) == ("own0@own1:", ["altname", "second0"])


def test_forged_interface_with_host_name_as_altname_is_not_returned(guest: Guest) -> None:
    """The forged interface would be found under the real NIC's name, also for the next container."""
    ip = [*host_of(guest.server).enter, "ip", "link"]
    run(*ip, "add", "below0", "type", "veth", "peer", "name", "below1")
    run(*ip, "add", "link", "below0", "name", "own0", "type", "macvlan", "mode", "bridge")
    guest.add_devices(own={"type": "nic", "nictype": "physical", "parent": "own0", "name": "phys0"})
    guest.power("start")
    inside = _inside(guest)
    number = run(*inside, "ip", "-o", "link", "show", "phys0").partition(":")[0]
    keep = [*inside, "unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(keep, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as keeper:
        assert keeper.stdout is not None and keeper.stdout.readline()
        run(*inside, "ip", "link", "del", "phys0")
        run(*inside, *f"ip link add false0 index {number} type veth peer name ear netns {keeper.pid}".split())
        run(*inside, "ip", "link", "property", "add", "dev", "false0", "altname", "own0")
        guest.power("stop")
        result = run(*ip)
    run(*ip, "del", "below0")
    assert "own0" not in result


@pytest.mark.parametrize("is_false", [False, True])
def test_nic_returns_if_another_nic_has_its_name_as_altname(guest: Guest, is_false: bool) -> None:
    """The first NIC then cannot get its name back and has no name that the host knows."""
    ip = [*host_of(guest.server).enter, "ip", "link"]
    run(*ip, "add", "below0", "type", "veth", "peer", "name", "below1")
    for one in "01":
        run(*ip, "add", "link", f"below{one}", "name", f"own{one}", "type", "macvlan", "mode", "bridge")
        guest.add_devices(
            **{f"own{one}": {"type": "nic", "nictype": "physical", "parent": f"own{one}", "name": f"phys{one}"}}
        )
    guest.power("start")
    inside = [*_inside(guest), "ip", "-o", "link"]
    if is_false:
        number = run(*inside, "show", "phys0").partition(":")[0]
        run(*inside, "del", "phys0")
        run(*inside, "add", "phys0", "index", number, "type", "ifb")
    run(*inside, "property", "add", "dev", "phys0", "altname", "taken0")
    run(*inside, "property", "add", "dev", "phys1", "altname", "own0")
    guest.power("stop")
    result = run(*ip)
    run(*ip, "del", "taken0", check=False)
    run(*ip, "del", "below0")
    assert ("altname" in result, "own0@below0" in result) == (False, not is_false)


@pytest.mark.usefixtures("lent")
def test_nic_regains_its_name_despite_forged_interface(guest: Guest) -> None:
    """liblxc returns the forged interface first, by index, so the real one would keep its container name."""
    inside, init = _inside(guest), str(guest.server.get(f"{guest.url}/state")["pid"])
    number = run(*inside, "sh", "-c", "ip -o link show phys0 | cut -d: -f1").strip()
    keep = [*inside, "unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(keep, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as keeper:
        assert keeper.stdout is not None and keeper.stdout.readline()
        run(*inside, *f"ip link set phys0 netns {keeper.pid}".split())
        run(*inside, *f"ip link add false0 index {number} type ifb".split())
        run("nsenter", "-t", str(keeper.pid), "--user", "--net", "--", "ip", "link", "set", "phys0", "netns", init)
    guest.power("stop")
    assert "own0@own1" in run(*host_of(guest.server).enter, "ip", "link")


def _inside(guest: Guest) -> list[str]:
    return ["nsenter", "-t", str(guest.server.get(f"{guest.url}/state")["pid"]), "--user", "--net", "--"]
