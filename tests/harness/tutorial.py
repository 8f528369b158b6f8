"""Follow doc/tutorial.md or the README on three servers and a workstation, which also serves images and backups."""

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

from tests.harness import oci_images
from tests.harness.daemons import scaled_timeout, within
from tests.harness.debian import debian, debian_root
from tests.harness.fakes import https_server
from tests.harness.fakes.simplestreams import item
from tests.harness.namespaces import Host
from tests.harness.offsite_servers import sftp_server

SERVERS = ("alpha", "beta", "gamma")
NETWORK = "192.0.2"
_ADDRESS = f"{NETWORK}.100"
_WORKSTATION = "your workstation"
_MANUAL = Path(__file__).parents[2] / "doc"
_README = Path(__file__).parents[2] / "README.md"
SMALL_POOLS = {
    "init --recommended": "init --recommended --storage-create-loop=3",
    "cluster join": "cluster join --pool default:size=3GiB",
}
"""Replacements that keep three servers on one disk from preallocating most of it."""
_STEP = re.compile(
    r"```sh\n# On (?P<place>.+)\n(?P<script>(?s:.*?))```\n(?:\n```text\n(?P<output>(?s:.*?))```)?"
    r"|\*\*Switch (?P<server>\w+) (?P<power>on|off)\*\*"
)


def readme_commands() -> list[tuple[str, str]]:
    """Return (server, command) for each command that the README's first steps run, in order."""
    section = _README.read_text().split("\n## First steps\n")[1]
    block = section.split("```sh\n")[1].split("```")[0].replace("\\\n", "")
    commands = []
    for place, lines in re.findall(r"# On (.+)\n((?:[^#\n].*\n)+)", block):
        places = SERVERS if place == "every server" else [place]
        commands += [(place, line) for line in lines.splitlines() for place in places]
    return commands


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
        page = (_MANUAL / "tutorial.md").read_text()
        self._carry_out(page[page.index(f"\n## {first}\n") : page.index(f"\n## {end}\n")])

    def follow_recipes(self, replacements: Mapping[str, str]) -> None:
        """Carry out doc/recipes.md, which continues the tutorial, with further texts to replace in its commands."""
        self._replacements |= replacements
        self._carry_out((_MANUAL / "recipes.md").read_text())

    def _carry_out(self, text: str) -> None:
        assert text.count("```sh") == text.count("```sh\n# On "), "each block must say where it runs"
        for step in _STEP.finditer(text):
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
                    self._tokens |= _join_tokens(output)

    def follow_readme(self) -> None:
        """Run the README's first steps, and check that they leave a protected, reachable service with a backup."""
        for place, command in readme_commands():
            output = self.run(place, command)
            print(time.strftime("%T"), f"{place}# {command}\n{output[-1500:]}", flush=True)
            self._tokens |= _join_tokens(output)
        # The reader does not wait for anything.
        assert [instance["status"] for instance in self._get("cluster/failover")] == ["Protected"]
        assert [backup["status"] for backup in self._get("offsite-backups") if backup["name"] == "web"] == ["Good"]
        assert self.run(_WORKSTATION, f"curl -fsSm 20 {_ADDRESS}") == "nginx"
        self._wait_for_statuses("cluster/addresses", ["Protected"])
        print(self.run("alpha", "lxc storage show default --target beta; lxd-node status || true"), flush=True)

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
        assert {backup["status"] for backup in self._get("offsite-backups") if backup["name"] == "web"} == {"Good"}

    def _give_address_to(self, server: str) -> None:
        """Any member may hold the address. It is the harder case if that is the one that dies."""
        if self._get("cluster/addresses")[0]["location"] != server:
            self.run(server, f"lxd-node address move {_ADDRESS} --target {server}")
        self._wait_for_statuses("cluster/addresses", ["Protected"])
        self.check_service()

    def _wait_for_statuses(self, path: str, wanted: list[str]) -> None:
        within(120, f"{path} has {wanted}", lambda: [entry["status"] for entry in self._get(path)] == wanted)

    def _get(self, path: str) -> Any:
        return json.loads(self.run("alpha", f"lxc query '/1.0/{path}?recursion=1'"))


def _join_tokens(output: str) -> dict[str, str]:
    return dict(re.findall(r"Member (\w+) join token:\n(\S+)", output))


@contextmanager
def backup_server(host: Host, directory: Path) -> Iterator[dict[str, str]]:
    """Run an SFTP server. Yields the replacements for its location and its key, `directory`/identity."""
    with sftp_server(directory, host) as server:
        (directory / "identity").chmod(0o644)  # The reader need not be root.
        yield {
            "sftp://backup@192.0.2.9/srv/cluster": server.location,
            "lxd-node backup target add": "echo yes | lxd-node backup target add",  # Confirms the host key.
        }


@contextmanager
def image_server(host: Host, directory: Path) -> Iterator[dict[str, str]]:
    """Serve the pages' images with the certificate `directory`/web.crt. Yields the replacements for their sources."""
    with https_server.serve(host, directory) as site:
        _publish_debian(site)
        _publish_application(site, "nginx", oci_images.nginx())
        _publish_application(site, "caddy", oci_images.caddy())
        registry = site.url.removeprefix("https://")
        yield {
            "https://images.lxd.canonical.com": site.url,
            "launch nginx": f"launch {registry}/nginx",
            "launch caddy": f"launch {registry}/caddy",
            "/usr/share/nginx/html": "/www",
        }


def _publish_application(site: https_server.HttpsSite, name: str, image: oci_images.OciImage) -> None:
    """Offer a test image as an OCI registry does."""

    def blob(kind: str, data: bytes) -> dict[str, object]:
        digest = oci_images.digest_of(data)
        site.files[f"/v2/{name}/blobs/{digest}"] = data
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(data)}

    kind = "application/vnd.oci.image.manifest.v1+json"
    layers = [blob(f"layer.v1.tar+{layer.compression}", layer.blob) for layer in image.layers]
    config = blob("config.v1+json", image.config_blob)
    manifest = json.dumps({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": layers}).encode()
    site.files["/v2/"] = b"{}"
    for reference in ("latest", oci_images.digest_of(manifest)):
        site.files[f"/v2/{name}/manifests/{reference}"] = manifest
        site.headers[f"/v2/{name}/manifests/{reference}"] = {"Content-Type": kind}


def _publish_debian(site: https_server.HttpsSite) -> None:
    """Offer the Debian test image as `debian/12` by the simplestreams protocol."""
    packed = io.BytesIO()
    with tarfile.open(debian()) as source, tarfile.open(fileobj=packed, mode="w") as target:
        entry = next(entry for entry in source if entry.name == "metadata.yaml")
        target.addfile(entry, source.extractfile(entry))
    metadata = packed.getvalue()
    rootfs = debian_root().read_bytes()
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
