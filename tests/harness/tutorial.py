"""Follow doc/tutorial.md on three servers and a workstation, with a local image server instead of the public one."""

import hashlib
import io
import json
import re
import subprocess
import tarfile
import time
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import repeat
from pathlib import Path
from typing import Any, Protocol

from tests.harness.daemons import scaled_timeout, within
from tests.harness.debian import debian, debian_root_with_nginx_mirror
from tests.harness.fakes import https_server
from tests.harness.fakes.simplestreams import item
from tests.harness.namespaces import Host

SERVERS = ("alpha", "beta", "gamma")
NETWORK = "192.0.2"
_ADDRESS = f"{NETWORK}.100"
_WORKSTATION = "your workstation"
_PAGE = Path(__file__).parents[2] / "doc/tutorial.md"
_STEP = re.compile(
    r"```sh\n# On (?P<place>.+)\n(?P<script>(?s:.*?))```\n(?:\n```text\n(?P<output>(?s:.*?))```)?"
    r"|\*\*Switch (?P<server>\w+) (?P<power>on|off)\*\*"
)


class Server(Protocol):
    """One of the tutorial's servers."""

    @property
    def enter(self) -> list[str]:
        """The prefix that runs a command on the server."""

    def power_off(self) -> None:
        """Kill everything on the server."""

    def power_on(self) -> None:
        """Boot the server."""


class Tutorial:
    """A reader of the tutorial. `replacements` maps texts in its commands to those that are run instead."""

    def __init__(self, servers: Mapping[str, Server], workstation: Host, replacements: dict[str, str]) -> None:
        self._servers = servers
        self._workstation = workstation
        self._replacements = replacements
        self._tokens: dict[str, str] = {}
        self._user: list[str] = []
        self._host_commands: Collection[str] = ()
        self._has_remote = False

    def work_remotely(self, user: list[str], host_commands: Collection[str]) -> None:
        """Run the servers' blocks on the workstation, with the prefix `user`, unless they have a host command."""
        self._user = user
        self._host_commands = host_commands

    def follow(self, first: str, end: str = "Next steps") -> None:
        """Carry out the steps from the heading `first` up to the heading `end`, and check the output that is shown."""
        page = _PAGE.read_text()
        assert page.count("```sh") == page.count("```sh\n# On "), "each block must say where it runs"
        for step in _STEP.finditer(page, page.index(f"\n## {first}\n"), page.index(f"\n## {end}\n")):
            print(time.strftime("%T"), step[0], flush=True)
            if step["power"] == "off":
                self._give_address_to(step["server"])
                self._servers[step["server"]].power_off()
            elif step["power"] == "on":
                self._servers[step["server"]].power_on()
            else:
                places = SERVERS if step["place"] == "every server" else [step["place"]]
                with ThreadPoolExecutor() as pool:
                    outputs = pool.map(self.run, places, repeat(step["script"]))
                for output in outputs:
                    print(output[-1500:], flush=True)
                    assert output.endswith(step["output"] or ""), step[0]
                    self._tokens |= dict(re.findall(r"Member (\w+) join token:\n(\S+)", output))

    def run(self, place: str, script: str) -> str:
        """Run a script, which must succeed, on a server or the workstation, and return its standard output."""
        for old, new in (self._replacements | {"TOKEN": self._tokens.get(place, "")}).items():
            script = script.replace(old, new)
        enter = self._workstation.enter if place == _WORKSTATION else self._servers[place].enter
        is_about_host = any(f"lxd-node {command}" in script for command in self._host_commands)
        if self._user and not is_about_host:
            enter = [*self._workstation.enter, *self._user]
            if not self._has_remote:
                token = self._execute(self._servers["alpha"].enter, "lxc config trust add --name laptop --quiet")
                self._execute(enter, f"lxc remote add prod {token.strip()}; lxc remote switch prod")
                self._has_remote = True
        return self._execute(enter, script)

    def _execute(self, enter: list[str], script: str) -> str:
        timeout = ("timeout", "--verbose", str(scaled_timeout(240)))
        command = [*enter, "env", "no_proxy=*", "NO_PROXY=*", *timeout, "bash", "-ec", script]
        done = subprocess.run(command, input="", capture_output=True, text=True)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def check_service(self) -> None:
        """Wait until the workstation gets the page from the fixed address."""
        within(60, "the page is served", lambda: self.run(_WORKSTATION, f"curl -fsSm 2 {_ADDRESS}") == "Hello\n")

    def check_result(self) -> None:
        """Check that the service has failed over, would do so again, and has a good backup."""
        self.check_service()
        assert self._get("instances/web")["location"] != "gamma"
        for path, wanted in (
            ("cluster/members", ["Online"] * len(SERVERS)),
            ("cluster/failover", ["Protected"]),
            ("cluster/addresses", ["Protected"]),
        ):
            self._wait_for_statuses(path, wanted)
        assert {one["status"] for one in self._get("offsite-backups") if one["name"] == "web"} == {"Good"}

    def _give_address_to(self, server: str) -> None:
        """Any member may hold the address. It is the harder case if that is the one that dies."""
        if self._get("cluster/addresses")[0]["location"] != server:
            self.run(server, f"lxd-node address move {_ADDRESS} --target {server}")
        self._wait_for_statuses("cluster/addresses", ["Protected"])
        self.check_service()

    def _wait_for_statuses(self, path: str, wanted: list[str]) -> None:
        within(120, f"{path} has {wanted}", lambda: [one["status"] for one in self._get(path)] == wanted)

    def _get(self, path: str) -> Any:
        return json.loads(self.run("alpha", f"lxc query '/1.0/{path}?recursion=1'"))


@contextmanager
def image_server(host: Host, directory: Path) -> Iterator[dict[str, str]]:
    """Serve the tutorial's image with the certificate `directory`/web.crt. Yields the replacement for its URL."""
    with https_server.serve(host, directory) as site:
        _publish_debian(site)
        yield {"https://images.lxd.canonical.com": site.url}


def _publish_debian(site: https_server.HttpsSite) -> None:
    """Offer the Debian test image as `debian/12` by the simplestreams protocol."""
    packed = io.BytesIO()
    with tarfile.open(debian()) as source, tarfile.open(fileobj=packed, mode="w") as target:
        entry = next(entry for entry in source if entry.name == "metadata.yaml")
        target.addfile(entry, source.extractfile(entry))
    metadata = packed.getvalue()
    rootfs = debian_root_with_nginx_mirror().read_bytes()
    site.files |= {"/lxd.tar.xz": metadata, "/root.tar.xz": rootfs}
    fingerprint = hashlib.sha256(metadata)
    fingerprint.update(rootfs)
    items = {
        "metadata": item("lxd.tar.xz", "lxd.tar.xz", metadata) | {"combined_rootxz_sha256": fingerprint.hexdigest()},
        "rootfs": item("root.tar.xz", "root.tar.xz", rootfs),
    }
    version = {"items": items}
    product = {"aliases": "debian/12", "arch": "amd64", "os": "Debian", "release": "bookworm"}
    products = {"debian:bookworm:amd64:default": product | {"versions": {"20260101_00:00": version}}}
    index = {"datatype": "image-downloads", "path": "streams/v1/images.json", "products": list(products)}
    site.files["/streams/v1/index.json"] = json.dumps({"index": {"images": index}}).encode()
    site.files["/streams/v1/images.json"] = json.dumps({"format": "products:1.0", "products": products}).encode()
