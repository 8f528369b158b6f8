"""Translate the volumes, bind mounts, secrets and configs of a Compose document into custom volumes and disks."""

import json
import re
from pathlib import PurePosixPath

from lxdnode.node.cli import application_spec
from lxdnode.node.cli.application_spec import Devices, Tmpfs
from lxdnode.node.cli.compose import settings
from lxdnode.node.cli.compose.findings import Findings
from lxdnode.node.cli.compose.local_files import FILE, Content, LocalFiles
from lxdnode.node.cli.compose.model import COPY, DEVICES, SERVICE, SOURCE, Json, Options, Site, Volume, digest

Mount = application_spec.Volume | Tmpfs

_TIME_ZONE = ("/etc/localtime", "/etc/timezone")
"""Files that are often mounted without `ro`, although nothing writes to them."""
_KERNEL_PATHS = ("/dev", "/proc", "/run", "/sys", "/var/run", "/var/lib/docker")


def _is_below(path: str, parent: str) -> bool:
    return PurePosixPath(path).is_relative_to(parent)


def _is_of_kernel(path: str) -> bool:
    return path == "/" or any(_is_below(path, parent) for parent in _KERNEL_PATHS)


class Mounts:
    """Translates the mounts of each service, and collects the `volumes` that they need, by name."""

    def __init__(self, document: Json, options: Options, site: Site, files: LocalFiles, findings: Findings) -> None:
        self._services: dict[str, Json] = document["services"]
        self._options = options
        self._owner = options.owner
        self._site = site
        self._files = files
        self._findings = findings
        self.volumes: dict[str, Volume] = {}
        self._entries = {name: self._read_mounts(name) for name in self._services}
        self._copied = {
            str(PurePosixPath(options.directory, one["config"][SOURCE])): name
            for name, one in site.volumes.items()
            if self._owner.owns(one) and SOURCE in one["config"]
        }

    def _read_mounts(self, name: str) -> list[Json]:
        entries = []
        for entry in self._services[name].get("volumes") or ():
            with self._findings.at(name, "volumes"):
                entries.append(settings.mount(entry))
        return entries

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
                    host_disks[f"host-{digest(mount['path'])}"] = mount
                else:
                    mounts.append(mount)
        for text in settings.listed(service.get("tmpfs")):
            with self._findings.at(name, "tmpfs"):
                mounts.append(settings.tmpfs(text))
        for section, parent in (("secrets", "/run/secrets"), ("configs", "/")):
            for entry in service.get(section) or ():
                with self._findings.at(name, section):
                    mounts.append(self._secret(name, section, parent, entry))
        if hosts:
            mounts.append(self._copy(name, "/etc/hosts", digest(hosts), text=hosts))
        paths = [mount.path for mount in mounts] + [disk["path"] for disk in host_disks.values()]
        paths += self._added_paths(name)
        for path in self._image_volumes(name, image):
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

    def _image_volumes(self, name: str, reference: str) -> list[str]:
        instance = self._owner.instance_name(name)
        defaults = self._site.instances.get(instance, {}).get("config", {}).get("image.oci.config")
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
            return settings.tmpfs_mount(target, entry.get("tmpfs") or {}, read_only)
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
            self._findings.problems.append(
                "volumes: the project has limits.disk, so each needs a size. Use --volume-size"
            )
        self.volumes[name] = Volume(
            name=name, pool=pool, config=config | self._owner.keys(name), content=content, text=text
        )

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
        definition = self._findings.definition(section, entry["source"])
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
            raise ValueError(
                f"the Docker socket {source} is not supported, because there is no Docker. "
                "Configure the service with files instead, such as the file provider of Traefik"
            )
        real = self._resolve(source)
        is_copied = kind == "file" and read_only  # Such as /etc/resolv.conf, which may be a symlink into /run.
        is_of_kernel = _is_of_kernel(source) or (_is_of_kernel(real) and not is_copied)
        if kind == "other" or (is_of_kernel and not is_local):
            raise ValueError(
                f"{source} is a socket, a device or a part of the host's system. "
                'Remove it, and add a disk or a device with "lxc config device add" afterwards'
            )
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
                self._findings.notes.append(f"{name}: {target} does not show what the services write to {path}")
        if kind == "missing" and source in _TIME_ZONE:
            raise ValueError(f"{source} does not exist. Set the variable TZ instead")
        if is_local or (kind == "file" and (read_only or source in _TIME_ZONE)):
            content = None if kind == "missing" else Content(source)
            return self._copy(name, target, self._files.version(content) if content else "", content)
        if self._site.blocks("devices.disk"):
            raise ValueError(f"the project cannot mount {source} of the host. Use a named volume")
        if self._options.is_remote:
            raise ValueError(
                f"{source} would be a path of a member, not of this machine. Use a named volume, move it into the "
                "file's directory, or run this command on that member"
            )
        access = f"The service can {'read' if read_only else 'change'} it as root of this host"
        self._findings.notes.append(f"{name}: {source} stays on this host, and is in no backup. {access}")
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
