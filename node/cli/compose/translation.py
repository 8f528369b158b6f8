"""Translate a normalized Compose document into a `Stack`, or refuse it with all of its problems.

Nothing here has an effect. An instance's addresses are known only once it exists, and an image's `VOLUME` paths only
once it is pulled. Until then they are left out, so `up` translates again after creating the instances.
"""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from graphlib import CycleError, TopologicalSorter
from ipaddress import ip_address
from pathlib import PurePosixPath

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.network import dns_aliases
from lxdnode.drivers.oci.reference import Reference
from lxdnode.node.cli import application_spec
from lxdnode.node.cli.application_spec import Devices, Port, Tmpfs
from lxdnode.node.cli.compose import settings
from lxdnode.node.cli.compose.local_files import FILE, Content, LocalFiles
from lxdnode.node.cli.compose.model import (
    ADDRESS,
    COPY,
    DEPENDS_ON,
    DEVICES,
    GRACE,
    INACTIVE,
    SERVICE,
    SOURCE,
    STACK,
    Dependency,
    Json,
    Options,
    Refused,
    Service,
    Site,
    Stack,
    Volume,
    digest,
    is_awaited_job,
)

Mount = application_spec.Volume | Tmpfs

_TIME_ZONE = ("/etc/localtime", "/etc/timezone")
"""Files that are often mounted without `ro`, although nothing writes to them."""
_KERNEL_PATHS = ("/dev", "/proc", "/run", "/sys", "/var/run", "/var/lib/docker")
_MIN_RESTRICTED_INTERVAL = 5


def translate(document: Json, options: Options, site: Site, files: LocalFiles) -> Stack:
    """Return what the stack should consist of, or raise `Refused`."""
    return _Translation(document, options, site, files).stack()


def _is_true(value: str | None) -> bool:
    return (value or "").lower() in ("true", "1", "yes", "on")


def _is_below(path: str, parent: str) -> bool:
    return PurePosixPath(path).is_relative_to(parent)


def _is_of_kernel(path: str) -> bool:
    return path == "/" or any(_is_below(path, parent) for parent in _KERNEL_PATHS)


def _dependencies(service: Json) -> dict[str, Dependency]:
    found = {link.partition(":")[0]: Dependency() for link in service.get("links") or ()}
    for name, entry in (service.get("depends_on") or {}).items():
        found[name] = Dependency(entry["condition"], bool(entry.get("restart")))
    return found


def _memberships(service: Json) -> dict[str, Json]:
    return {key: entry or {} for key, entry in (service.get("networks") or {"default": None}).items()}


class _Translation:
    """Collects the objects, problems and notes of one translation."""

    def __init__(self, document: Json, options: Options, site: Site, files: LocalFiles) -> None:
        self._document = document
        self._services: dict[str, Json] = document["services"]
        self._options = options
        self._owner = options.owner
        self._site = site
        self._files = files
        self._has_networks = self._owner.project == "default" or _is_true(site.project.get("features.networks"))
        self._problems: list[str] = []
        self._notes: list[str] = []
        self._volumes: dict[str, Volume] = {}
        self._networks: dict[str, dict[str, str]] = {}
        self._forwarded: list[Json] = []
        self._images: dict[str, str] = {}
        self._ports = {name: self._read_ports(name) for name in self._services}
        self._entries = {name: self._read_mounts(name) for name in self._services}
        self._copied = {
            str(PurePosixPath(options.directory, one["config"][SOURCE])): name
            for name, one in site.volumes.items()
            if self._owner.owns(one) and SOURCE in one["config"]
        }
        self._public_network = ""
        with self._at("--address"):
            self._public_network = self._choose_public_network()

    @contextmanager
    def _at(self, *place: str) -> Iterator[None]:
        """Record an error of the block as a problem of a place in the file, and continue."""
        try:
            yield
        except (ValueError, InvalidSetting, OSError) as error:
            self._problems.append(f"{'.'.join(place)}: {error}")

    def _blocks(self, restriction: str) -> bool:
        project = self._site.project
        return _is_true(project.get("restricted")) and project.get(f"restricted.{restriction}") != "allow"

    def stack(self) -> Stack:
        with self._at("the file"):
            settings.only(self._document, "name", "version", "services", "volumes", "networks", "secrets", "configs")
            if not self._services:
                raise ValueError("it has no services, or only those of inactive profiles. Set COMPOSE_PROFILES")
        if not self._site.pool:
            self._problems.append('The default profile has no root disk. Add one with "lxc profile device add"')
            raise Refused(self._problems)
        depths = self._depths()
        services = tuple(
            self._service(name, depths[name]) for name in sorted(depths, key=lambda one: (depths[one], one))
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
            volumes=self._volumes,
            networks=self._networks,
            forward=forward,
            notes=tuple(dict.fromkeys(self._notes)),
            inactive=frozenset(map(self._owner.instance_name, self._document.get(INACTIVE, ()))),
            wants_protection=self._options.protect,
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
            if not service.get("build"):
                self._images[name] = str(Reference.parse(service.get("image") or ""))
        after = _dependencies(service)
        for other in sorted(after.keys() - self._services):
            del after[other]
            if (service.get("depends_on") or {}).get(other, {}).get("required", True):
                self._problems.append(f'{name}.depends_on: "{other}" is not active. Set COMPOSE_PROFILES')
        config = self._config(name, is_job) | {"boot.autostart.priority": str(100 - depth)}
        config["boot.stop.priority"] = str(depth)
        if after:
            config[DEPENDS_ON] = json.dumps(after, sort_keys=True)
        if any(map(self._is_forwarded, self._ports[name])):
            config[ADDRESS] = self._options.address
        mounts, host_disks = self._mounts(name)
        devices = self._nics(name) | host_disks
        with self._at(name):
            devices |= application_spec.devices(self._publish(name), mounts)
        volumes = tuple(dict.fromkeys(one.name for one in mounts if isinstance(one, application_spec.Volume)))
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
        instance = self._owner.instance_name(name)
        config = dict(settings.DEFAULTS)
        for setting in settings.simple_settings(service):
            with self._at(name, setting):
                config |= settings.translate(setting, service[setting])
        with self._at(name, "command"):
            config |= settings.command(service)
        with self._at(name, "restart"):
            config |= settings.restart(service.get("restart") or "", is_job=is_job)
        self._notes += [f"{name}: {setting} has no effect" for setting in settings.without_effect(service)]
        if service.get("hostname"):
            self._notes.append(f'{name}: "{service["hostname"]}" resolves to it, but its own host name is {instance}')
        if GRACE in config and not self._blocks("containers.lowlevel"):
            config["boot.host_shutdown_timeout"] = config[GRACE]
        elif GRACE in config:
            self._notes.append(f"{name}: in a restricted project, a host's shutdown ignores stop_grace_period")
        if (
            self._blocks("containers.lowlevel")
            and int(config.get("healthcheck.interval", 10)) < _MIN_RESTRICTED_INTERVAL
        ):
            config["healthcheck.interval"] = str(_MIN_RESTRICTED_INTERVAL)
            self._notes.append(f"{name}: a restricted project probes at most every {_MIN_RESTRICTED_INTERVAL} seconds")
        if not self._has_networks:
            config["oci.dns.search"] = ",".join(filter(None, (self._owner.domain, config.get("oci.dns.search"))))
            if service.get("dns"):
                self._problems.append(f"{name}.dns: it would not find the other services. Remove it")
        if "limits.cpu" in self._site.project and "limits.cpu.allowance" in config:
            milliseconds = int(config["limits.cpu.allowance"].partition("ms")[0])
            config.setdefault("limits.cpu", str((milliseconds + 99) // 100))  # The project counts whole CPUs.
        return config

    def _check_names(self, services: tuple[Service, ...]) -> None:
        seen: dict[str, str] = {}
        for service in services:
            if not re.fullmatch("[A-Za-z]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?", service.instance):
                self._problems.append(
                    f'{service.name}: "{service.instance}" is no valid host name. Rename the service, or use --name'
                )
            if seen.setdefault(service.instance, service.name) != service.name:
                self._problems.append(f'{service.name}: "{seen[service.instance]}" has the same instance. Rename one')

    def _check_protection(self, services: tuple[Service, ...]) -> None:
        problems = list(self._site.failover_problems)
        if names := ", ".join(service.name for service in services if service.uses_host):
            problems.append(f"{names} would depend on files of this host. Use named volumes")
        self._problems += [f"--protect: {problem}" for problem in problems]

    # Networks

    def _aliases(self, name: str, network: str) -> list[str]:
        service = self._services[name]
        links = (link.partition(":") for other in self._services.values() for link in other.get("links") or ())
        names = [name, service.get("container_name"), service.get("hostname")]
        names += _memberships(service)[network].get("aliases") or ()
        names += [alias for target, _, alias in links if target == name]
        return list(dict.fromkeys(one.lower() for one in names if one))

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

    def _definition(self, section: str, key: str) -> Json:
        definition = (self._document.get(section) or {}).get(key) or {}
        if definition.get("labels"):
            self._notes.append(f"{section}.{key}: labels have no effect")
        return definition

    def _network(self, key: str) -> str:
        """Return the name of one of the file's networks, and add it to the stack unless it is external."""
        definition = self._definition("networks", key)
        name = self._owner.network_name(key)
        with self._at("networks", key):
            settings.only(definition, "name", "external", "driver", "internal", "enable_ipv6", "attachable", "labels")
            if definition.get("driver", "bridge") not in ("bridge", "overlay"):
                raise ValueError(f'the driver "{definition["driver"]}" is not supported. Remove it')
            if definition.get("external"):
                name = definition.get("name") or key
                if name not in self._site.networks:
                    raise ValueError(f'it is external. Create it with "lxc network create {name} --type=overlay"')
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
            raise ValueError(f"a project with such a name can have no DNS names on a shared network. {remedy}")
        if keys[1:] or definition.get("internal") or definition.get("external"):
            raise ValueError(f"this project has only the network of its profile. {remedy}")
        settings.only(definition, "name", "driver")
        for key, nic in inherited.items():
            network = self._site.networks.get(nic.get("network") or nic.get("parent", ""), {})
            if network.get("type") in ("bridge", "overlay"):
                aliases = [f"{alias}.{self._owner.domain}" for alias in self._aliases(name, keys[0])]
                if any("," in alias for alias in aliases):  # Its first part would be outside of the stack's domain.
                    raise ValueError(f'a host name or alias of "{name}" has a comma. Remove it')
                return {key: nic | {"dns.aliases": ",".join(aliases)}}
        raise ValueError(f"the default profile has no NIC on a managed bridge or an overlay. {remedy}")

    def _addresses(self, name: str, key: str) -> list[str]:
        return self._site.addresses.get((self._network(key), self._owner.instance_name(name)), [])

    def _hosts(self, name: str) -> str:
        """Return the text of a service's /etc/hosts, or "" if DNS and the generated file are enough.

        A resolver believes the first server that denies a name, so it does not find the names of a second network.
        And in DNS, a name that another stack has taken leads to that stack.
        """
        service = self._services[name]
        memberships = _memberships(service)
        extra = service.get("extra_hosts") or {}
        pairs = list(extra.items()) if isinstance(extra, dict) else [re.split("[=:]", one, maxsplit=1) for one in extra]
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
            or not are_served
            or any(self._taken_names(peer, key).keys() & self._aliases(peer, key) for peer, key in peers)
        )
        if not pairs and not needs_peers:
            return ""
        lines = ["127.0.0.1 localhost", "::1 localhost"]
        for host, address in pairs:
            with self._at(name, "extra_hosts"):
                if address == "host-gateway":
                    raise ValueError("host-gateway is not supported, because an overlay cannot reach its hosts")
                lines.append(f"{ip_address(address.strip('[]'))} {host}")
        for peer, key in peers if needs_peers else ():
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
            raise ValueError("the project cannot have forwards. Use one with features.networks=true")
        if not public:
            raise ValueError("no service publishes a port on all addresses. Add one to ports")
        common = set.intersection(*(set(_memberships(self._services[name])) for name in public))
        # That network has the services' default route, and an internal one would cut them off from the internet.
        for key in sorted(common, key=lambda key: (bool(self._definition("networks", key).get("internal")), key)):
            if not self._definition("networks", key).get("external"):
                return key
        raise ValueError(f"an address belongs to one network of the stack. Put {', '.join(public)} on the same")

    def _publish(self, name: str) -> list[Port]:
        """Add a service's ports to the forward, and return those that need a proxy device."""
        proxied = []
        for port in dict.fromkeys(self._ports[name]):
            with self._at(name, "ports"):
                for other, ports in self._ports.items():
                    taken = ((one.host, one.protocol, one.address) for one in ports)
                    if other < name and (port.host, port.protocol, port.address) in taken:
                        raise ValueError(f'"{other}" publishes {port.host} too. Change one of them')
                if self._is_forwarded(port):
                    self._forward(name, port)
                    continue
                if self._blocks("devices.proxy"):
                    raise ValueError(
                        f"the project cannot publish {port.host} on a host. "
                        "Use --address, or set restricted.devices.proxy=allow"
                    )
                address = ip_address(port.address or "::")
                if self._options.protect and not (address.is_unspecified or address.is_loopback):
                    raise ValueError(f"{address} would not follow a failover. Remove it, and use --address")
                proxied.append(port)
        return proxied

    def _forward(self, name: str, port: Port) -> None:
        if self._public_network:
            entry = {"description": name, "protocol": port.protocol, "listen_port": port.host}
            entry |= {"target_port": port.container, "target_instance": self._owner.instance_name(name)}
            if entry not in self._forwarded:
                self._forwarded.append(entry)

    # Mounts

    def _read_mounts(self, name: str) -> list[Json]:
        entries = []
        for entry in self._services[name].get("volumes") or ():
            with self._at(name, "volumes"):
                entries.append(settings.mount(entry))
        return entries

    def _mounts(self, name: str) -> tuple[list[Mount], Devices]:
        """Return the volumes and tmpfs of a service, and its disk devices for paths of the host."""
        service = self._services[name]
        mounts: list[Mount] = []
        host_disks = {}
        for entry in self._entries[name]:
            with self._at(name, "volumes"):
                mount = self._mount(name, entry)
                if isinstance(mount, dict):
                    host_disks[f"host-{digest(mount['path'])}"] = mount
                else:
                    mounts.append(mount)
        for text in settings.listed(service.get("tmpfs")):
            with self._at(name, "tmpfs"):
                mounts.append(settings.tmpfs(text))
        for section, parent in (("secrets", "/run/secrets"), ("configs", "/")):
            for entry in service.get(section) or ():
                with self._at(name, section):
                    mounts.append(self._secret(name, section, parent, entry))
        hosts = self._hosts(name)
        if hosts:
            mounts.append(self._copy(name, "/etc/hosts", digest(hosts), text=hosts))
        paths = [mount.path for mount in mounts] + [disk["path"] for disk in host_disks.values()]
        paths += self._added_paths(name)
        for path in self._image_volumes(name):
            # A new mount above the path must not take the place of the data that is there.
            has_data = self._anonymous_name(name, path) in self._site.volumes
            if path not in paths and (has_data or not any(_is_below(path, parent) for parent in paths)):
                mounts.append(self._anonymous(name, path))
                paths.append(path)
        return mounts, host_disks

    def _added_paths(self, name: str) -> list[str]:
        """Return the paths of the disks that the user has added to a service's instance, other than its root."""
        instance = self._site.instances.get(self._owner.instance_name(name), {})
        managed = json.loads(instance.get("config", {}).get(DEVICES) or "[]")
        added = (device for key, device in instance.get("devices", {}).items() if key not in managed)
        return [str(PurePosixPath("/", one["path"])) for one in added if one.get("source") and one.get("path")]

    def _image_volumes(self, name: str) -> list[str]:
        instance = self._owner.instance_name(name)
        defaults = self._site.instances.get(instance, {}).get("config", {}).get("image.oci.config")
        reference = self._images.get(name, "")
        if self._site.is_outdated(instance, reference) and (image := self._site.image_for(instance, reference)):
            defaults = image["properties"].get("oci.config")
        paths = json.loads(defaults or "{}").get("Volumes") or ()
        return sorted({str(PurePosixPath("/", path)) for path in paths} - {"/"})

    def _mount(self, name: str, entry: Json) -> Mount | dict[str, str]:
        target = str(PurePosixPath(entry["target"]))
        read_only = bool(entry.get("read_only"))
        if entry["type"] == "bind":
            return self._bind(name, str(PurePosixPath(entry["source"])), target, read_only)
        if entry["type"] == "tmpfs":
            options = entry.get("tmpfs") or {}
            mode = f"{options['mode']:o}" if options.get("mode") else ""
            return Tmpfs(target, settings.size(options.get("size", 0)), mode, read_only)
        if entry["type"] != "volume":
            raise ValueError(f'the type "{entry["type"]}" is not supported. Use volume, bind or tmpfs')
        volume = self._named(entry["source"]) if entry.get("source") else self._anonymous(name, target).name
        options = entry.get("volume") or {}
        copy = not options.get("nocopy")
        return application_spec.Volume(self._pool(volume), volume, target, read_only, copy, options.get("subpath", ""))

    def _pool(self, volume: str) -> str:
        return str(self._site.volumes.get(volume, {}).get("pool") or self._site.pool["name"])

    def _add_volume(self, name: str, keys: dict[str, str], content: Content | None = None, text: str = "") -> None:
        config = ({"size": self._options.volume_size} if self._options.volume_size else {}) | keys
        pool = self._pool(name)
        is_limited = self._site.project.keys() & {"limits.disk", f"limits.disk.pool.{pool}"}
        has_size = "size" in config or "volume.size" in self._site.pool["config"] or name in self._site.volumes
        if is_limited and not has_size:
            self._problems.append("volumes: the project has limits.disk, so each needs a size. Use --volume-size")
        self._volumes[name] = Volume(
            name=name, pool=pool, config=config | self._owner.keys(name), content=content, text=text
        )

    def _named(self, key: str) -> str:
        definition = self._definition("volumes", key)
        name = definition.get("name") or (key if definition.get("external") else f"{self._owner.stack}_{key}")
        with self._at("volumes", key):
            settings.only(definition, "name", "external", "driver", "driver_opts", "labels")
            options = definition.get("driver_opts") or {}
            settings.only(options, "size")
            if definition.get("driver", "local") != "local":
                raise ValueError(f'the driver "{definition["driver"]}" is not supported. Remove it')
            if not definition.get("external"):
                self._add_volume(name, {"size": str(settings.size(options["size"]))} if options else {})
            elif name not in self._site.volumes:
                raise ValueError(
                    f'it is external. Create it with "lxc storage volume create {self._pool(name)} {name}"'
                )
        return name

    def _derived_name(self, label: str, *identity: str) -> str:
        return f"{self._owner.stack}_{re.sub('[^A-Za-z0-9]+', '-', label).strip('-')[:30]}_{digest(*identity)}"

    def _anonymous_name(self, name: str, path: str) -> str:
        return self._derived_name(f"{name}-{PurePosixPath(path).name}", name, path)

    def _anonymous(self, name: str, path: str) -> application_spec.Volume:
        volume = self._anonymous_name(name, path)
        self._add_volume(volume, {SERVICE: name})
        return application_spec.Volume(self._pool(volume), volume, path)

    def _copy(self, name: str, target: str, version: str, content: Content | None = None, text: str = "") -> Mount:
        """Return a read-only mount of a volume that only this service has, and that a change replaces."""
        volume = self._derived_name(f"{name}-{PurePosixPath(target).name}", name, target, version)
        self._add_volume(volume, {SERVICE: name, COPY: "true"}, content, text)
        is_file = text or (content and self._files.kind(content.path) == "file")
        return application_spec.Volume(self._pool(volume), volume, target, True, False, FILE if is_file else "")

    def _secret(self, name: str, section: str, parent: str, entry: Json) -> Mount:
        definition = self._definition(section, entry["source"])
        settings.only(definition, "name", "file")
        if self._files.kind(definition.get("file", "")) != "file":
            raise ValueError(f'"{entry["source"]}" has no file at {definition.get("file")}. Create it')
        self._resolve(definition["file"])
        mode = entry.get("mode", 0o444)
        owner = (int(entry.get("uid", 0)), int(entry.get("gid", 0)), int(mode, 8) if isinstance(mode, str) else mode)
        content = Content(definition["file"], owner)
        target = str(PurePosixPath(parent, entry.get("target") or entry["source"]))
        return self._copy(name, target, self._files.version(content), content)

    def _resolve(self, source: str) -> str:
        """Return where a path leads, or raise ValueError if it only seems to be in the file's directory.

        A downloaded directory can have a symlink to any file of the host, which its Compose file would not show.
        """
        real = self._files.resolve(source)
        if _is_below(source, self._options.directory) and not _is_below(real, self._options.directory):
            raise ValueError(f"{source} leads out of the file's directory, to {real}. If you mean that, name it there")
        return real

    def _bind(self, name: str, source: str, target: str, read_only: bool) -> Mount | dict[str, str]:
        kind = self._files.kind(source)
        is_local = _is_below(source, self._options.directory)
        if PurePosixPath(source).name in ("docker.sock", "podman.sock"):
            raise ValueError(f"the Docker socket {source} is not supported, because there is no Docker. Remove it")
        real = self._resolve(source)
        is_copied = kind == "file" and read_only  # Such as /etc/resolv.conf, which may be a symlink into /run.
        is_of_kernel = _is_of_kernel(source) or (_is_of_kernel(real) and not is_copied)
        if kind == "other" or (is_of_kernel and not is_local):
            raise ValueError(f"{source} is a socket, a device or a part of the host's system. Remove it")
        writable = [
            str(PurePosixPath(entry["source"]))
            for entries in self._entries.values()
            for entry in entries
            if entry["type"] == "bind"
            and not entry.get("read_only")
            and _is_below(entry["source"], self._options.directory)
        ]
        outer = [path for path in writable if _is_below(source, path)]
        if outer:
            # The data is in the volume that it was first copied to, even if that mount has left the file.
            outer += [path for path in self._copied if _is_below(source, path)]
            return self._writable_bind(min(outer, key=len), source, target, read_only)
        for path in writable:
            if _is_below(path, source):
                self._notes.append(f"{name}: {target} does not show what the services write to {path}")
        if kind == "missing" and source in _TIME_ZONE:
            raise ValueError(f"{source} does not exist. Set the variable TZ instead")
        if is_local or (kind == "file" and (read_only or source in _TIME_ZONE)):
            content = None if kind == "missing" else Content(source)
            return self._copy(name, target, self._files.version(content) if content else "", content)
        if self._blocks("devices.disk"):
            raise ValueError(f"the project cannot mount {source} of the host. Use a named volume")
        if self._options.is_remote:
            raise ValueError(
                f"{source} would be a path of a member, not of this machine. Use a named volume, move it into the "
                "file's directory, or run this command on that member"
            )
        access = f"The service can {'read' if read_only else 'change'} it as root of this host"
        self._notes.append(f"{name}: {source} stays on this host, and is in no backup. {access}")
        disk = {"type": "disk", "source": source, "path": target, "shift": "true"}
        return disk | ({"readonly": "true"} if read_only else {})

    def _writable_bind(self, top: str, source: str, target: str, read_only: bool) -> Mount:
        """Return the mount of `source`, which is in the volume of the outermost writable bind mount, `top`."""
        relative = str(PurePosixPath(top).relative_to(self._options.directory))
        volume = self._derived_name(relative, relative)
        for path, other in sorted(self._copied.items()):
            if path != top and _is_below(path, top):
                raise ValueError(
                    f'a copy of {top} would hide the data of {path}, which is in the volume "{other}". '
                    'Mount a directory beside it, or run "lxd-node compose down", save that data and delete the volume'
                )
        kind = self._files.kind(top)
        # The volume remembers this, because the local file may be deleted once it has been copied.
        known = self._site.volumes.get(volume, {}).get("config", {})
        subpath = known.get("user.compose.file", "") if known else FILE if kind == "file" else ""
        keys = {SOURCE: relative} | ({"user.compose.file": subpath} if subpath else {})
        self._add_volume(volume, keys, None if kind == "missing" else Content(top))
        if source != top:
            subpath = str(PurePosixPath(source).relative_to(top))
        return application_spec.Volume(self._pool(volume), volume, target, read_only, False, subpath)
