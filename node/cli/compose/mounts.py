"""Translate the volumes, bind mounts, secrets and configs of a Compose document into custom volumes and disks."""

import json
import os
import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import PurePosixPath

from lxdnode.drivers.suggestions import quote_word, shell_command
from lxdnode.node.cli import application_spec
from lxdnode.node.cli.application_spec import Devices, Tmpfs
from lxdnode.node.cli.compose import paths, settings
from lxdnode.node.cli.compose.findings import Findings
from lxdnode.node.cli.compose.local_files import FILE, FILES, Content, LocalFiles
from lxdnode.node.cli.compose.model import (
    BOUND,
    COPY,
    DEVICES,
    ORIGINAL,
    OUTSIDE,
    SERVICE,
    SOURCE,
    Json,
    Options,
    ProjectObjects,
    Volume,
    digest,
)

Mount = application_spec.Volume | Tmpfs

_TIME_ZONE = ("/etc/localtime", "/etc/timezone")
"""Files that are often mounted without `ro`, although nothing writes to them."""
_HOST_DISK = "host-"
_KERNEL_PATHS = ("/dev", "/proc", "/run", "/sys", "/var/run", "/var/lib/docker")


def _is_of_kernel(path: str) -> bool:
    return path == "/" or _is_in_any(path, _KERNEL_PATHS)


def _is_in_any(path: str, parents: Iterable[str]) -> bool:
    return any(paths.is_below(path, parent) for parent in parents)


class Mounts:
    """Translates the mounts of each service into devices, and collects the `volumes` that they need, by name.

    `bound` has the local paths that are mounted directly because of --bind, and `unbound` has the paths for which
    --no-bind undoes that. `Stack` describes their values.
    """

    def __init__(
        self, document: Json, options: Options, site: ProjectObjects, files: LocalFiles, findings: Findings
    ) -> None:
        self._services: dict[str, Json] = document["services"]
        self._options = options
        self._owner = options.owner
        self._site = site
        self._files = files
        self._findings = findings
        self.volumes: dict[str, Volume] = {}
        self._outside: dict[str, set[str]] = {name: set() for name in self._services}
        self._inner: dict[str, dict[str, str]] = {name: {} for name in self._services}
        """By service, the writable copies that lie within its read-only ones, by where it would see them."""
        self._entries = {name: self._read_mounts(name) for name in self._services}
        self._binds = [entry for entries in self._entries.values() for entry in entries if entry["type"] == "bind"]
        self._copied = self._recorded(SOURCE)
        self.bound: dict[str, Volume] = {}
        self.unbound: dict[str, str] = {}
        self._choose_bound_paths()
        self._undo_binds()

    def _read_mounts(self, name: str) -> list[Json]:
        """Return a service's mounts in the long syntax. A bind mount also has the `real` path of its source."""
        entries = []
        for entry in self._services[name].get("volumes") or ():
            with self._findings.at(name, "volumes"):
                mount = settings.mount(entry)
                if mount["type"] == "bind":
                    mount = mount | {"real": self._resolve(mount["source"])}
                entries.append(mount)
        return entries

    def _resolve(self, path: str) -> str:
        return paths.resolve(path, self._options.directory, self._files)

    def _is_local(self, path: str) -> bool:
        return paths.is_below(path, self._options.directory)

    def _label(self, path: str) -> str:
        return paths.label(path, self._options.directory)

    def _recorded(self, key: str) -> dict[str, str]:
        """Return the names of the stack's volumes that have a path in a key, by where that path leads now."""
        return {
            self._files.resolve(str(PurePosixPath(self._options.directory, volume["config"][key]))): name
            for name, volume in sorted(self._site.volumes.items())
            if self._owner.owns(volume) and key in volume["config"]
        }

    def _host_paths(self) -> list[tuple[str, str]]:
        """Return the paths of the host that the stack's instances have from the file, each with its service."""
        return [
            (device["source"], instance["config"].get(SERVICE, name))
            for name, instance in self._site.instances.items()
            if self._owner.owns(instance)
            for key, device in instance["devices"].items()
            if key.startswith(_HOST_DISK) and key in json.loads(instance["config"].get(DEVICES) or "[]")
        ]

    def _choose_bound_paths(self) -> None:
        """Fill `bound`. The instances count too, because a restored stack lacks the volumes that remember `--bind`."""
        remembered = self._recorded(BOUND)
        earlier = {*remembered, *(path for path, _service in self._host_paths() if self._is_local(path))}
        sources = {entry["real"] for entry in self._binds}
        for path in set(self._options.bind) - sources:
            self._findings.problems.append(f"--bind: no service mounts {path}. Name the source of a bind mount")
        for path in set(self._options.no_bind) - sources - earlier:
            self._findings.problems.append(f"--no-bind: no service mounts {path}. Name the source of a bind mount")
        chosen = {path for path in earlier if not _is_in_any(path, self._options.no_bind)}.union(self._options.bind)
        for path in self._options.no_bind:
            for parent in (parent for parent in chosen if paths.is_below(path, parent)):
                self._findings.problems.append(
                    f"--no-bind: {path} is a part of {parent}, which is mounted directly as a whole. "
                    f"Name {parent} instead"
                )
        for path in sorted(chosen):
            if _is_in_any(path, self.bound) or not any(paths.is_below(source, path) for source in sources):
                continue
            relative = paths.relative(path, self._options.directory)
            name = remembered.get(path) or self._derived_name(f"bind-{relative}", BOUND, relative)
            self.bound[path] = self._volume(name, {BOUND: relative})
            if path not in earlier:
                for copied, volume in self._copied.items():
                    if paths.is_below(copied, path) or paths.is_below(path, copied):
                        self._findings.notes.append(
                            f"the local path {path} lacks the data that services have written to its copy. "
                            f'That data stays in the volume "{volume}"'
                        )

    def _undo_binds(self) -> None:
        """Fill `unbound`. The copy from before `--bind` is stale, and so is used again only on request."""
        for path, name in self._recorded(BOUND).items():
            if _is_in_any(path, self._options.no_bind):
                self.unbound[path] = name
        for path, volume in self._copied.items():
            if _is_in_any(path, self.unbound) and not _is_in_any(path, self._options.keep):
                command = shell_command("lxd-node storage volume delete", self._pool(volume), volume)
                self._findings.problems.append(
                    f'--no-bind: the volume "{volume}" still has an old copy of {path}, from before --bind. '
                    f'To make a new copy, first run "{command}". '
                    f"To use the old copy, add --keep-copy {quote_word(self._label(path))}"
                )
        for path, service in self._host_paths():
            if _is_in_any(path, self._options.no_bind) and service not in self._services:
                self._findings.problems.append(
                    f"--no-bind: {service} would still mount {path}. Add its --profile, or delete its instance first"
                )

    def outside_key(self, name: str) -> dict[str, str]:
        """Return the instance configuration that lists the paths which a service uses outside of the project.

        Call `of_service` first, because that method finds the paths.
        """
        uses = self._outside[name].union(f"reads {path}" for path in self._options.inputs)
        return {OUTSIDE: json.dumps(sorted(uses))} if uses else {}

    def of_service(self, name: str, image: str, hosts: str) -> tuple[list[Mount], Devices]:
        """Return the volumes and tmpfs of a service, and its disk devices for paths of the host.

        Args:
            image: The reference of the service's image.
            hosts: The text of its /etc/hosts, or "" for the generated file.
        """
        service = self._services[name]
        mounts: list[Mount] = []
        host_disks = {}
        for entry in self._entries[name]:
            with self._findings.at(name, "volumes"):
                mount = self._mount(name, entry)
                if isinstance(mount, dict):
                    host_disks[f"{_HOST_DISK}{digest(mount['path'])}"] = mount
                else:
                    mounts.append(mount)
        own = [mount.path for mount in mounts] + [disk["path"] for disk in host_disks.values()]
        for target, top in self._inner[name].items():  # The local files there lack what the services have written.
            if target not in own:
                with self._findings.at(name, "volumes"):
                    mounts.append(self._writable_bind(top, top, target, read_only=True))
        for text in settings.listed(service.get("tmpfs")):
            with self._findings.at(name, "tmpfs"):
                mounts.append(settings.tmpfs(text))
        for section, parent in (("secrets", "/run/secrets"), ("configs", "/")):
            for entry in service.get(section) or ():
                with self._findings.at(name, section):
                    mounts.append(self._secret(name, section, parent, entry))
        if hosts:
            mounts.append(self._copy(name, "/etc/hosts", Content(text=hosts), digest(hosts)))
        targets = [mount.path for mount in mounts] + [disk["path"] for disk in host_disks.values()]
        targets += self._added_paths(name)
        for path in self._image_volumes(name, image):
            # A new mount above the path must not take the place of the data that is there.
            has_data = self._anonymous_name(name, path) in self._site.volumes
            if path not in targets and (has_data or not _is_in_any(path, targets)):
                mounts.append(self._anonymous(name, path))
                targets.append(path)
        return mounts, host_disks

    def _added_paths(self, name: str) -> list[str]:
        """Return the paths of the disks that the user has added to a service's instance, other than its root."""
        instance = self._site.instances.get(self._owner.instance_name(name), {})
        managed = json.loads(instance.get("config", {}).get(DEVICES) or "[]")
        added = (device for key, device in instance.get("devices", {}).items() if key not in managed)
        return [str(PurePosixPath("/", disk["path"])) for disk in added if disk.get("source") and disk.get("path")]

    def _image_volumes(self, name: str, reference: str) -> list[str]:
        instance = self._owner.instance_name(name)
        defaults = self._site.instances.get(instance, {}).get("config", {}).get("image.oci.config")
        if self._site.is_outdated(instance, reference) and (image := self._site.image_for(instance, reference)):
            defaults = image["properties"].get("oci.config")
        targets = json.loads(defaults or "{}").get("Volumes") or ()
        return sorted({str(PurePosixPath("/", path)) for path in targets} - {"/"})

    def _mount(self, name: str, entry: Json) -> Mount | dict[str, str]:
        target = str(PurePosixPath(entry["target"]))
        read_only = bool(entry.get("read_only"))
        if entry["type"] == "bind":
            return self._bind(
                name, os.path.normpath("/" + entry["source"].lstrip("/")), entry["real"], target, read_only
            )
        if entry["type"] == "tmpfs":
            return settings.tmpfs_mount(target, entry.get("tmpfs") or {}, read_only)
        if entry["type"] != "volume":
            raise ValueError(f'the type "{entry["type"]}" is not supported. Use volume, bind or tmpfs')
        volume = self._named(entry["source"]) if entry.get("source") else self._anonymous(name, target).name
        options = entry.get("volume") or {}
        copy = not options.get("nocopy")
        return application_spec.Volume(self._pool(volume), volume, target, read_only, copy, options.get("subpath", ""))

    def _pool(self, volume: str) -> str:
        return str(self._site.volumes.get(volume, {}).get("pool") or self._site.pool["name"])

    def _add_volume(self, name: str, keys: dict[str, str], content: Content | None = None) -> None:
        self.volumes[name] = replace(self._volume(name, keys), content=content)

    def _volume(self, name: str, keys: dict[str, str]) -> Volume:
        config = ({"size": self._options.volume_size} if self._options.volume_size else {}) | keys
        pool = self._pool(name)
        is_limited = self._site.project.keys() & {"limits.disk", f"limits.disk.pool.{pool}"}
        has_size = "size" in config or "volume.size" in self._site.pool["config"] or name in self._site.volumes
        if is_limited and not has_size:
            self._findings.problems.append(
                "volumes: the project has limits.disk, so each volume needs a size. Use --volume-size"
            )
        return Volume(name=name, pool=pool, config=config | self._owner.keys(name))

    def _named(self, key: str) -> str:
        definition = self._findings.definition("volumes", key)
        name = definition.get("name") or (key if definition.get("external") else f"{self._owner.stack}_{key}")
        with self._findings.at("volumes", key):
            settings.only(definition, "name", "external", "driver", "driver_opts", "labels")
            options = definition.get("driver_opts") or {}
            settings.only(options, "size")
            if definition.get("driver", "local") != "local":
                raise ValueError(
                    f'the driver "{definition["driver"]}" is not supported. Remove it, '
                    "or use an external volume in a pool with such a driver"
                )
            if not definition.get("external"):
                self._add_volume(name, {"size": str(settings.size(options["size"]))} if options else {})
            elif name not in self._site.volumes:
                command = shell_command("lxd-node storage volume create", self._pool(name), name)
                raise ValueError(f'the external volume does not exist. Create it with "{command}"')
        return name

    def _derived_name(self, label: str, *identity: str) -> str:
        return f"{self._owner.stack}_{re.sub('[^A-Za-z0-9]+', '-', label).strip('-')[:30]}_{digest(*identity)}"

    def _anonymous_name(self, name: str, path: str) -> str:
        return self._derived_name(f"{name}-{PurePosixPath(path).name}", name, path)

    def _anonymous(self, name: str, path: str) -> application_spec.Volume:
        volume = self._anonymous_name(name, path)
        self._add_volume(volume, {SERVICE: name})
        return application_spec.Volume(self._pool(volume), volume, path)

    def _copy(self, name: str, target: str, content: Content | None, version: str = "") -> application_spec.Volume:
        """Return a read-only mount of a volume that only this service has, and that a change replaces."""
        version = version or (self._files.version(content) if content else "")
        volume = self._derived_name(f"{name}-{PurePosixPath(target).name}", name, target, version)
        self._add_volume(volume, {SERVICE: name, COPY: "true"}, content)
        is_file = content and (not content.path or self._files.kind(content.path) == "file")
        return application_spec.Volume(self._pool(volume), volume, target, True, False, FILE if is_file else "")

    def _secret(self, name: str, section: str, parent: str, entry: Json) -> Mount:
        """Return the mount of a secret or a config. The loader has put the value of `environment` into `content`."""
        definition = self._findings.definition(section, entry["source"])
        if definition.get("external"):
            raise ValueError(f'"{entry["source"]}" is external, which needs Docker Swarm. Use file or environment')
        settings.only(definition, "name", "file", "content", "environment")
        mode = entry.get("mode", 0o444)
        owner = (int(entry.get("uid", 0)), int(entry.get("gid", 0)), int(mode, 8) if isinstance(mode, str) else mode)
        target = str(PurePosixPath(parent, entry.get("target") or entry["source"]))
        if definition.get("environment") and "content" not in definition:
            raise ValueError(
                f'"{entry["source"]}" needs the variable {definition["environment"]}, which is not set. '
                "Set the variable"
            )
        if not definition.get("file"):
            # Docker writes such a file into the container, so the service can change it until it is replaced.
            content = Content(owner=owner, text=definition.get("content") or "")
            return replace(self._copy(name, target, content), read_only=False)
        real = self._resolve(definition["file"])
        if self._files.kind(real) != "file":
            raise ValueError(f'"{entry["source"]}" needs the file {real}, which does not exist. Create the file')
        if not self._is_local(real):
            self._outside[name].add(f"reads {real}")
        return self._copy(name, target, Content(real, owner))

    def _bind(self, name: str, written: str, source: str, target: str, read_only: bool) -> Mount | dict[str, str]:
        """Return a bind mount, whose source the file names as `written`, and whose real path is `source`."""
        kind = self._files.kind(source)
        is_local = self._is_local(source)
        is_bound = _is_in_any(source, self.bound)
        is_single_copy = kind == "file" and (read_only or written in _TIME_ZONE) and not is_bound
        if {PurePosixPath(written).name, PurePosixPath(source).name} & {"docker.sock", "podman.sock"}:
            raise ValueError(
                f"the Docker socket {source} is not supported, because there is no Docker. "
                "Configure the service with files instead, such as the file provider of Traefik"
            )
        is_linked_file = is_single_copy and paths.is_below(source, "/run")  # As /etc/resolv.conf may be.
        is_of_kernel = _is_of_kernel(written) or (_is_of_kernel(source) and not is_linked_file)
        if kind == "other" or (is_of_kernel and not is_local):
            raise ValueError(
                f"{source} is a socket, a device or a part of the host's system. "
                'Remove it, and add a disk or a device with "lxd-node config device add" afterwards'
            )
        if kind == "missing" and written in _TIME_ZONE:
            raise ValueError(f"{written} does not exist. Set the variable TZ instead")
        if is_bound or not (is_local or is_single_copy):
            return self._host_disk(name, source, target, read_only)
        writable = [entry["real"] for entry in self._binds if not entry.get("read_only")]
        writable = [path for path in writable if self._is_local(path) and not _is_in_any(path, self.bound)]
        # The data is in the volume that it was first copied to, even if that mount has left the file.
        outer = [path for path in (*writable, *self._copied) if self._is_local(path) and paths.is_below(source, path)]
        for path in self.bound:
            if paths.is_below(path, source):
                self._findings.notes.append(
                    f"{name}: {target} is a copy, so it does not show what the services write to {path}"
                )
        if outer:
            return self._writable_bind(min(outer, key=len), source, target, read_only)
        if not is_local and written not in _TIME_ZONE:
            self._outside[name].add(f"reads {source}")
        inner = sorted(path for path in {*writable, *self._copied} if is_local and paths.is_below(path, source))
        inner = [
            path for path in inner if not _is_in_any(path, {*inner, *self.bound} - {path}) and path not in self.bound
        ]
        for path in inner:
            self._inner[name][str(PurePosixPath(target, paths.relative(path, source)))] = path
        return self._copy(name, target, None if kind == "missing" and not inner else self._content(source, inner))

    def _content(self, path: str, covered: Iterable[str] = ()) -> Content:
        """Return a local path without the bound paths in it, and without those that other mounts have `covered`."""
        excluded = (paths.relative(inner, path) for inner in (*self.bound, *covered) if paths.is_below(inner, path))
        return Content(path, excluded=tuple(excluded))

    def _host_disk(self, name: str, source: str, target: str, read_only: bool) -> dict[str, str]:
        is_bound = _is_in_any(source, self.bound)
        copy_instead = f", or copy it with --no-bind {quote_word(self._label(source))}" if is_bound else ""
        if self._site.blocks("devices.disk"):
            raise ValueError(
                f"the project cannot mount {source}, because it is restricted from using paths of the host. "
                f"Use a named volume{copy_instead}"
            )
        if self._options.is_remote:
            remedy = copy_instead or ", use a named volume, or move the path into the file's directory"
            raise ValueError(
                f"{source} would be mounted from a cluster member, not from this computer. "
                f"Run this command on that member{remedy}"
            )
        if not is_bound:
            for volume in filter(self._owner.owns, self._site.volumes.values()):
                if ORIGINAL in volume["config"] and paths.is_below(source, volume["config"][ORIGINAL]):
                    raise ValueError(
                        f'the volume "{volume["name"]}" has the current data, and {source} is out of date. '
                        f'To keep using the volume, write "./{volume["config"][SOURCE]}" in the Compose file. '
                        f"To mount the local files anyway, pass --bind {quote_word(source)}"
                    )
        if not self._is_local(source):
            self._outside[name].add(f"{'reads' if read_only else 'can change'} {source}")
        self._findings.notes.append(
            f"{name}: {source} is mounted from this host. That path is in no backup, and prevents moves and "
            f"failover of the stack. The service can {'read' if read_only else 'change'} it as root of this host"
        )
        disk = {"type": "disk", "source": source, "path": target, "shift": "true"}
        return disk | ({"readonly": "true"} if read_only else {})

    def _writable_bind(self, top: str, source: str, target: str, read_only: bool) -> Mount:
        """Return the mount of `source`, which is in the volume of the outermost writable bind mount, `top`."""
        relative = paths.relative(top, self._options.directory)
        # The copy of a directory that was renamed still has the name from its first path.
        names = (self._derived_name(relative, relative, *"+" * count) for count in range(len(self._copied) + 1))
        volume = self._copied.get(top) or next(name for name in names if name not in self._copied.values())
        for path, other in sorted(self._copied.items()):
            if path != top and paths.is_below(path, top) and not _is_in_any(path, self.bound):
                raise ValueError(
                    f'a copy of {top} would hide the data of {path}, which is in the volume "{other}". '
                    f"Mount a directory that does not contain {path}. "
                    'Or run "lxd-node compose down", save the data, and delete the volume'
                )
        # `top` may come from a key that the project's other clients can set, so only the file decides what is read.
        sources = sorted(filter(self._is_local, {entry["real"] for entry in self._binds}))
        parts = tuple(paths.relative(path, top) for path in sources if paths.is_below(path, top))
        mounted = ("",) if _is_in_any(top, sources) else parts
        content = replace(self._content(top), origin=self._files.identity(self._options.directory), mounted=mounted)
        self._add_volume(volume, {SOURCE: relative, ORIGINAL: top}, content)
        subpath = str(PurePosixPath(FILES, paths.relative(source, top)))
        return application_spec.Volume(self._pool(volume), volume, target, read_only, False, subpath)
