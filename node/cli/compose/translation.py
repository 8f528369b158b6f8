"""Translate a normalized Compose document into a `Stack`, or refuse the document with all of its problems.

The translation has no side effects. An instance's addresses are known only once the instance exists, and an image's
`VOLUME` paths only once the image is pulled. Until then they are left out, so `up` translates again after creating the
instances.
"""

import json
import re
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from ipaddress import ip_address

from lxdnode.drivers.config import is_true
from lxdnode.drivers.network import dns_aliases
from lxdnode.drivers.oci import invocation
from lxdnode.drivers.oci.reference import Reference
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli import application_spec
from lxdnode.node.cli.application_spec import Devices, Port
from lxdnode.node.cli.compose import privileges, settings
from lxdnode.node.cli.compose.findings import Findings
from lxdnode.node.cli.compose.local_files import LocalFiles
from lxdnode.node.cli.compose.model import (
    ADDRESS,
    DEPENDS_ON,
    GRACE,
    INACTIVE,
    SERVICE,
    STACK,
    Dependency,
    Json,
    Options,
    ProjectObjects,
    Refused,
    Service,
    Stack,
    is_awaited_job,
)
from lxdnode.node.cli.compose.mounts import Mounts

_MIN_RESTRICTED_INTERVAL = 5


def translate(document: Json, options: Options, site: ProjectObjects, files: LocalFiles) -> Stack:
    """Translate a Compose document into the instances, volumes and networks that the stack should have.

    Raises:
        Refused: The document has settings that are invalid or not supported.
    """
    return _Translation(document, options, site, files).stack()


def _dependencies(service: Json) -> dict[str, Dependency]:
    found = {link.partition(":")[0]: Dependency() for link in service.get("links") or ()}
    for name, entry in (service.get("depends_on") or {}).items():
        found[name] = Dependency(entry["condition"], bool(entry.get("restart")))
    return found


def _memberships(service: Json) -> dict[str, Json]:
    return {key: entry or {} for key, entry in (service.get("networks") or {"default": None}).items()}


class _Translation:
    """Collects the objects, problems and notes of one translation."""

    def __init__(self, document: Json, options: Options, site: ProjectObjects, files: LocalFiles) -> None:
        self._document = document
        self._services: dict[str, Json] = document["services"]
        self._options = options
        self._owner = options.owner
        self._site = site
        self._has_networks = self._owner.project == "default" or is_true(site.project.get("features.networks"))
        findings = Findings(document)
        self._problems = findings.problems
        self._notes = findings.notes
        self._at = findings.at
        self._definition = findings.definition
        self._networks: dict[str, dict[str, str]] = {}
        self._forwarded: list[Json] = []
        self._images: dict[str, str] = {}
        self._ports = {name: self._read_ports(name) for name in self._services}
        self._mounts = Mounts(document, options, site, files, findings)
        self._public_network = ""
        with self._at("--address"):
            self._public_network = self._choose_public_network()

    def stack(self) -> Stack:
        with self._at("the file"):
            settings.only(self._document, "name", "version", "services", "volumes", "networks", "secrets", "configs")
            if not self._services:
                raise ValueError(
                    "it has no services, or only services of inactive profiles. Activate a profile with --profile"
                )
        if not self._site.pool:
            self._problems.append('The default profile has no root disk. Add one with "lxd-node profile device add"')
            raise Refused(self._problems)
        depths = self._depths()
        services = tuple(
            self._service(name, depths[name]) for name in sorted(depths, key=lambda service: (depths[service], service))
        )
        self._check_names(services)
        if self._options.protect:
            self._check_protection(services)
        if self._problems:
            raise Refused(self._problems)
        forward = None
        if self._forwarded:
            forward = {
                "network": self._owner.network_name(self._public_network),
                "listen_address": self._options.address,
                "config": self._owner.keys(self._options.address),
                "ports": self._forwarded,
            }
        return Stack(
            owner=self._owner,
            services=services,
            volumes=self._mounts.volumes,
            networks=self._networks,
            forward=forward,
            notes=tuple(dict.fromkeys(self._notes)),
            inactive=frozenset(map(self._owner.instance_name, self._document.get(INACTIVE, ()))),
            wants_protection=self._options.protect,
            bound=self._mounts.bound,
            unbound=self._mounts.unbound,
        )

    def _depths(self) -> dict[str, int]:
        """Return the length of the longest chain of dependencies below each service."""
        graph = {name: _dependencies(service).keys() & self._services for name, service in self._services.items()}
        depths = dict.fromkeys(graph, 0)
        try:
            for name in TopologicalSorter(graph).static_order():
                depths[name] = max((depths[other] + 1 for other in graph[name]), default=0)
        except CycleError as error:
            self._problems.append(f"depends_on: {' -> '.join(error.args[1])} is a cycle. Remove one dependency")
        return depths

    def _service(self, name: str, depth: int) -> Service:
        service = self._services[name]
        instance = self._owner.instance_name(name)
        is_job = is_awaited_job(name, map(_dependencies, self._services.values()))
        with self._at(name, "image"):
            if service.get("image") or not service.get("build"):
                self._images[name] = str(Reference.parse(service.get("image") or ""))
        after = _dependencies(service)
        for other in sorted(after.keys() - self._services):
            del after[other]
            if (service.get("depends_on") or {}).get(other, {}).get("required", True):
                self._problems.append(
                    f'{name}.depends_on: "{other}" is not active. Activate its profile with --profile'
                )
        config = self._config(name, is_job) | {"boot.autostart.priority": str(100 - depth)}
        config["boot.stop.priority"] = str(depth)
        if after:
            config[DEPENDS_ON] = json.dumps(after, sort_keys=True)
        if any(map(self._is_forwarded, self._ports[name])):
            config[ADDRESS] = self._options.address
        mounts, host_disks = self._mounts.of_service(name, self._images.get(name, ""), self._hosts(name, config))
        config |= self._mounts.outside_key(name)
        devices = self._nics(name) | host_disks
        with self._at(name):
            devices |= application_spec.devices(self._publish(name), mounts)
        volumes = tuple(dict.fromkeys(mount.name for mount in mounts if isinstance(mount, application_spec.Volume)))
        return Service(
            name=name,
            instance=instance,
            image=self._images.get(name, ""),
            config=config | self._owner.keys(instance) | {SERVICE: name, STACK: self._owner.stack},
            devices=devices,
            after=after,
            is_job=is_job,
            always_pulls=service.get("pull_policy") == "always",
            volumes=volumes,
            uses_host=bool(host_disks),
        )

    def _config(self, name: str, is_job: bool) -> dict[str, str]:
        service = self._services[name]
        config = dict(settings.DEFAULTS)
        for setting in settings.simple_settings(service):
            with self._at(name, setting):
                config |= settings.translate(setting, service[setting])
        with self._at(name, "command"):
            config |= settings.command(service)
        if service.get("cap_drop"):
            with self._at(name, "cap_drop"):
                config |= privileges.capabilities(service["cap_drop"], service.get("cap_add") or ())
        has_policy = (service.get("deploy") or {}).get("restart_policy")
        with self._at(name, "deploy.restart_policy" if has_policy else "restart"):
            config |= settings.restart(settings.restart_policy(service), is_job=is_job)
        self._notes += [f"{name}: {setting} has no effect" for setting in settings.without_effect(service)]
        if service.get("build") and service.get("image"):
            self._notes.append(f"{name}: build has no effect. The image {service['image']} comes from its registry")
        if GRACE in config and not self._site.blocks("containers.lowlevel"):
            config["boot.host_shutdown_timeout"] = config[GRACE]
        elif GRACE in config:
            self._notes.append(f"{name}: in a restricted project, a host's shutdown ignores stop_grace_period")
        if (
            self._site.blocks("containers.lowlevel")
            and int(config.get("healthcheck.interval", 10)) < _MIN_RESTRICTED_INTERVAL
        ):
            config["healthcheck.interval"] = str(_MIN_RESTRICTED_INTERVAL)
            self._notes.append(
                f"{name}: in a restricted project, the health check runs at most every {_MIN_RESTRICTED_INTERVAL} "
                "seconds"
            )
        if not self._has_networks:
            config["oci.dns.search"] = ",".join(filter(None, (self._owner.domain, config.get("oci.dns.search"))))
            if service.get("dns"):
                self._problems.append(
                    f"{name}.dns: with its own DNS servers, the service would not find the other services. "
                    "Remove dns, or use extra_hosts"
                )
        if "limits.cpu" in self._site.project and "limits.cpu.allowance" in config:
            milliseconds = int(config["limits.cpu.allowance"].partition("ms")[0])
            config.setdefault("limits.cpu", str((milliseconds + 99) // 100))  # The project counts whole CPUs.
        return config

    def _check_names(self, services: tuple[Service, ...]) -> None:
        seen: dict[str, str] = {}
        for service in services:
            if not re.fullmatch("[A-Za-z]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?", service.instance):
                self._problems.append(
                    f'{service.name}: "{service.instance}" is not a valid host name. Rename the service, or use --name'
                )
            if seen.setdefault(service.instance, service.name) != service.name:
                self._problems.append(
                    f'{service.name}: "{seen[service.instance]}" would get the same instance name. '
                    "Rename one of the two services"
                )

    def _check_protection(self, services: tuple[Service, ...]) -> None:
        problems = list(self._site.failover_problems)
        if names := ", ".join(service.name for service in services if service.uses_host):
            problems.append(f"{names} would depend on files of this host, which cannot fail over. Use named volumes")
        self._problems += [f"--protect: {problem}" for problem in problems]

    # Networks

    def _aliases(self, name: str, network: str) -> list[str]:
        service = self._services[name]
        links = (link.partition(":") for other in self._services.values() for link in other.get("links") or ())
        names = [name, service.get("container_name"), service.get("hostname")]
        names += _memberships(service)[network].get("aliases") or ()
        names += [alias for target, _, alias in links if target == name]
        return list(dict.fromkeys(alias.lower() for alias in names if alias))

    def _is_served(self, alias: str) -> bool:
        """Return whether DNS can have an alias. The networks of `default` take no domains that may be public."""
        return "." not in alias or self._owner.project != "default"

    def _taken_names(self, name: str, key: str) -> dict[str, str]:
        """Return the instance that has each DNS name on one of the file's networks, except for a service's own names.

        The services of the stack can share an alias, but not the name of an instance.
        """
        network = self._network(key)
        own = self._owner.instance_name(name)
        peers = (peer for peer, service in self._services.items() if key in _memberships(service))
        names = {instance.lower(): instance for instance in map(self._owner.instance_name, peers)}
        aliases: dict[str, str] = {}
        kept: list[str] = []
        for other, instance in self._site.instances.items():
            for nic in (instance.get("expanded_devices") or instance["devices"]).values():
                if nic.get("type") != "nic" or network not in (nic.get("network"), nic.get("parent")):
                    continue
                names[other.lower()] = other
                if other == own:
                    kept += dns_aliases.of_nic(nic)
                elif not self._owner.owns(instance):
                    aliases |= dict.fromkeys(dns_aliases.of_nic(nic), other)
        # If both have the alias, the daemon knows its owner, and it reports the other instance.
        taken = {alias: other for alias, other in aliases.items() if alias not in kept} | names
        return {alias: other for alias, other in taken.items() if other != own}

    def _network(self, key: str) -> str:
        """Return the name of one of the file's networks, and add it to the stack unless it is external."""
        definition = self._definition("networks", key)
        name = self._owner.network_name(key)
        with self._at("networks", key):
            settings.only(definition, "name", "external", "driver", "internal", "enable_ipv6", "attachable", "labels")
            if definition.get("driver", "bridge") not in ("bridge", "overlay"):
                raise ValueError(
                    f'the driver "{definition["driver"]}" is not supported. Use bridge, '
                    "and --address for an address in your LAN"
                )
            if definition.get("external"):
                name = definition.get("name") or key
                if name not in self._site.networks:
                    command = shell_command("lxd-node network create", name, flags="--type=overlay")
                    raise ValueError(f'the external network does not exist. Create it with "{command}"')
                return name
        has_ipv6 = definition.get("enable_ipv6") or (":" in self._options.address and key == self._public_network)
        nat = "false" if definition.get("internal") else "true"
        config = {"ipv4.nat": nat, "ipv6.address": "none"}
        if has_ipv6:
            config |= {"ipv6.address": "auto", "ipv6.nat": nat}
        self._networks[name] = config | self._owner.keys(name) | {STACK: self._owner.stack}
        return name

    def _nics(self, name: str) -> Devices:
        memberships = _memberships(self._services[name])
        for key, entry in memberships.items():
            with self._at(name, "networks", key):
                settings.only(entry, "aliases")
        inherited = {key: device for key, device in sorted(self._site.profile.items()) if device["type"] == "nic"}
        if not self._has_networks:
            shared: Devices = {}
            with self._at("networks"):
                shared.update(self._shared_nic(name, inherited))
            return shared
        nics = {key: {"type": "none"} for key in inherited}

        def precedence(key: str) -> tuple[bool, bool, bool, str]:  # The first has the default route, and answers DNS.
            definition = self._definition("networks", key)
            return key != self._public_network, bool(definition.get("internal")), not definition.get("external"), key

        for number, key in enumerate(sorted(memberships, key=precedence)):
            nic = {"type": "nic", "name": f"eth{number}", "network": self._network(key)}
            served = list(filter(self._is_served, self._aliases(name, key)))
            taken = self._taken_names(name, key)
            for alias in (alias for alias in served if alias in taken):
                self._notes.append(
                    f'{name}: the name "{alias}" is left out on network "{nic["network"]}", because it belongs to '
                    f"{taken[alias]}. Other stacks reach this service as {self._owner.instance_name(name)}"
                )
            aliases = ",".join(alias for alias in served if alias not in taken)
            nics[nic["name"]] = nic | ({"dns.aliases": aliases} if aliases else {})
        return nics

    def _shared_nic(self, name: str, inherited: Devices) -> Devices:
        """Return the profile's first NIC, with names that keep this stack apart from others on the same network."""
        keys = sorted({key for service in self._services.values() for key in _memberships(service)})
        remedy = f'Use a project with features.networks=true instead of "{self._owner.project}"'
        definition = self._definition("networks", keys[0])
        if not re.fullmatch("[a-z0-9_-]+", self._owner.project):
            raise ValueError(
                "the services can have no DNS names on a shared network, "
                f"because the project's name has characters other than a-z, 0-9, _ and -. {remedy}"
            )
        if keys[1:] or definition.get("internal") or definition.get("external"):
            raise ValueError(
                f"this project cannot have networks of its own, only the network of its default profile. {remedy}"
            )
        settings.only(definition, "name", "driver")
        for key, nic in inherited.items():
            network = self._site.networks.get(nic.get("network") or nic.get("parent", ""), {})
            if network.get("type") in ("bridge", "overlay"):
                aliases = [f"{alias}.{self._owner.domain}" for alias in self._aliases(name, keys[0])]
                if any("," in alias for alias in aliases):  # Its first part would be outside of the stack's domain.
                    raise ValueError(f'a host name or alias of "{name}" has a comma. Remove the comma')
                return {key: nic | {"dns.aliases": ",".join(aliases)}}
        raise ValueError(f"the default profile has no NIC on a managed bridge or an overlay. {remedy}")

    def _addresses(self, name: str, key: str) -> list[str]:
        return self._site.addresses.get((self._network(key), self._owner.instance_name(name)), [])

    def _hosts(self, name: str, config: dict[str, str]) -> str:
        """Return the text of a service's /etc/hosts, or "" if DNS and the generated file are enough.

        A resolver believes the first server that denies a name, so it does not find the names of a second network.
        And in DNS, a name that another stack has taken leads to that stack.
        """
        service = self._services[name]
        memberships = _memberships(service)
        extra = service.get("extra_hosts") or {}
        pairs = (
            list(extra.items()) if isinstance(extra, dict) else [re.split("[=:]", entry, maxsplit=1) for entry in extra]
        )
        peers = [
            (peer, key)
            for key in sorted(memberships)
            for peer, other in sorted(self._services.items())
            if key in _memberships(other)
        ]
        are_served = all(self._is_served(alias) for peer, key in peers for alias in self._aliases(peer, key))
        needs_peers = self._has_networks and (
            len(memberships) > 1
            or service.get("dns")
            or service.get("dns_search")  # A resolver would try those domains first.
            or not are_served
            or any(self._taken_names(peer, key).keys() & self._aliases(peer, key) for peer, key in peers)
        )
        if not pairs and not needs_peers:
            return ""
        lines = ["127.0.0.1 localhost", "::1 localhost"]
        if config.keys() & {"oci.hostname", "oci.domainname"}:  # First, because `hostname -f` takes the first match.
            own_names = " ".join(invocation.own_names(config, self._owner.instance_name(name)))
            networks = sorted(memberships) if self._has_networks else []
            own = [address for key in networks for address in self._addresses(name, key)]
            lines += [f"{address} {own_names}" for address in own or ["127.0.1.1"]]
        for host, address in pairs:
            with self._at(name, "extra_hosts"):
                if address == "host-gateway":
                    raise ValueError(
                        "host-gateway is not supported, because an overlay cannot reach its hosts. "
                        "Run that program as a service too, and use its name"
                    )
                lines.append(f"{ip_address(address.strip('[]'))} {host}")
        if needs_peers:
            for peer, key in peers:
                names = " ".join([self._owner.instance_name(peer), *self._aliases(peer, key)])
                lines += [f"{address} {names}" for address in self._addresses(peer, key) or ["#"]]
        return "\n".join(lines) + "\n"

    # Ports

    def _read_ports(self, name: str) -> list[Port]:
        ports = []
        for entry in self._services[name].get("ports") or ():
            with self._at(name, "ports"):
                ports.append(settings.port(entry))
        return ports

    def _is_forwarded(self, port: Port) -> bool:
        return port.is_for(self._options.address)

    def _choose_public_network(self) -> str:
        """Return the file's network that has the external address, or ""."""
        if not self._options.address:
            return ""
        public = [name for name, ports in self._ports.items() if any(map(self._is_forwarded, ports))]
        if not self._has_networks:
            raise ValueError("this project cannot have fixed addresses. Use a project with features.networks=true")
        if not public and self._document.get(INACTIVE) and self._site.forwards:
            return ""  # The address may serve only the services of inactive profiles.
        if not public:
            raise ValueError(
                "no service publishes a port for the fixed address. "
                "Add an entry without an IP address to the ports of a service"
            )
        common = set.intersection(*(set(_memberships(self._services[name])) for name in public))
        # That network has the services' default route, and an internal one would cut them off from the internet.
        for key in sorted(common, key=lambda key: (bool(self._definition("networks", key).get("internal")), key)):
            if not self._definition("networks", key).get("external"):
                return key
        raise ValueError(
            "a fixed address leads to only one network of the stack. "
            f"Put {', '.join(public)} on the same network, which must not be external"
        )

    def _publish(self, name: str) -> list[Port]:
        """Add a service's ports to the forward, and return those that need a proxy device."""
        proxied = []
        for port in dict.fromkeys(self._ports[name]):
            with self._at(name, "ports"):
                for other, ports in self._ports.items():
                    taken = ((port.host, port.protocol, port.address) for port in ports)
                    if other < name and (port.host, port.protocol, port.address) in taken:
                        raise ValueError(
                            f'"{other}" publishes {port.host} too. Change the port of one of the two services'
                        )
                if self._is_forwarded(port):
                    self._forward(name, port)
                    continue
                if self._site.blocks("devices.proxy"):
                    raise ValueError(
                        f"the restricted project cannot publish {port.host} on a member's address. "
                        "Use --address, or set restricted.devices.proxy=allow"
                    )
                address = ip_address(port.address or "::")
                if address.is_unspecified and port.protocol == "tcp" and port.host in self._site.api_ports:
                    raise ValueError(f"lxd-node's API listens on {port.host}. Publish another port, or use --address")
                if self._options.protect and not (address.is_unspecified or address.is_loopback):
                    raise ValueError(
                        f"{address} would not follow a failover. "
                        "Remove that address from the port, and give a fixed address with --address"
                    )
                proxied.append(replace(port, serves_ipv6=self._serves_ipv6(name)))
        return proxied

    def _serves_ipv6(self, name: str) -> bool:
        """Return whether the file enables IPv6 for a service. A network may have it although the file does not."""
        return any(self._definition("networks", key).get("enable_ipv6") for key in _memberships(self._services[name]))

    def _forward(self, name: str, port: Port) -> None:
        if self._public_network:
            entry = {"description": name, "protocol": port.protocol, "listen_port": port.host}
            entry |= {"target_port": port.container, "target_instance": self._owner.instance_name(name)}
            if entry not in self._forwarded:
                self._forwarded.append(entry)
