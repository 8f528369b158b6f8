"""OCI images for the tests, from Debian's packages. The large layers are cached."""

import gzip
import hashlib
import io
import json
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

from scripts.lib.busybox import find_busybox
from tests.harness.debian import CACHE, cached, debian
from tests.harness.namespaces import run

PGDATA = "/var/lib/postgresql/data"
_PATH = "PATH=/usr/sbin:/usr/bin:/bin"
_NGINX_RECIPE = r"""
set -e
apt-get download nginx
dpkg -x nginx_*.deb package
mkdir -p rootfs/usr/sbin rootfs/var/lib/nginx rootfs/var/log/nginx
cp package/usr/sbin/nginx rootfs/usr/sbin
cp -L --parents $(ldd rootfs/usr/sbin/nginx | grep -o '/[^ ]*') rootfs
ln -s /dev/stdout rootfs/var/log/nginx/access.log
ln -s /dev/stderr rootfs/var/log/nginx/error.log
tar -C rootfs -cf - . | gzip -1 >image.tar
"""
_CADDY_RECIPE = r"""
set -e
apt-get download caddy
dpkg -x caddy_*.deb package
mkdir -p rootfs/usr/bin
cp package/usr/bin/caddy rootfs/usr/bin
cp -L --parents $(ldd rootfs/usr/bin/caddy | grep -o '/[^ ]*') rootfs
tar -C rootfs -cf - . | gzip -1 >image.tar
"""
_NGINX_CONFIG = """
user www-data;
error_log /var/log/nginx/error.log notice;
events {}
http { server { listen 80; root /www; include /etc/nginx/conf.d/*.conf; } }
"""
_PHP_RECIPE = r"""
set -e
bash -c 'source "$0/lib/environment" && unpack_debian_package bookworm php8.2-fpm,php8.2-pgsql "$1"' "$3" "$PWD/tree"
libraries=usr/lib/x86_64-linux-gnu
mkdir -p rootfs/usr/sbin rootfs/usr/lib/php rootfs/$libraries rootfs/lib64
cp tree/usr/sbin/php-fpm8.2 rootfs/usr/sbin/php-fpm
cp tree/usr/lib/php/*/pgsql.so rootfs/usr/lib/php
needed=$(LD_LIBRARY_PATH=tree/$libraries:tree/${libraries#usr/} ldd rootfs/usr/sbin/php-fpm rootfs/usr/lib/php/pgsql.so)
cp -L $(echo "$needed" | awk '/=> .*\(/ {print $3}' | sort -u) rootfs/$libraries
cp tree/${libraries#usr/}/ld-linux-x86-64.so.2 rootfs/lib64
(cd tree && cp -L --parents usr/share/zoneinfo/UTC ../rootfs)
tar -C rootfs -cf - . | gzip -1 >image.tar
"""
_PHP_CONFIG = """
[global]
error_log = /proc/self/fd/2
[www]
listen = 9000
user = www-data
pm = static
pm.max_children = 2
"""
_POSTGRES_RECIPE = r"""
set -e
tar -xf "$2"
cd rootfs
home=/usr/lib/postgresql/15
programs=$(for name in postgres initdb pg_ctl psql pg_isready; do echo $home/bin/$name; done)
libraries=$(chroot . ldd $programs | grep -o '/[^ ]* (' | tr -d '(' | sort -u)
chroot . tar -chf - $programs $libraries $home/lib/plpgsql.so $home/lib/dict_snowball.so usr/share/zoneinfo/UTC \
    --exclude=man usr/share/postgresql/15 | gzip -1 >../image.tar
"""
_POSTGRES_ENTRYPOINT = """#!/bin/sh
set -e
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    initdb --no-sync --auth=trust
    echo 'host all all all trust' >>"$PGDATA/pg_hba.conf"
    printf '%s\\n' "listen_addresses = '*'" "unix_socket_directories = '/tmp'" 'jit = off' >>"$PGDATA/postgresql.conf"
fi
exec "$@"
"""


def digest_of(data: bytes) -> str:
    """Return the digest of a blob, as `sha256:HEX`."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


@dataclass(frozen=True)
class Layer:
    """A compressed tarball. `diff_id` is the digest of the tarball itself."""

    blob: bytes = field(repr=False)
    diff_id: str
    compression: str = "gzip"

    @classmethod
    def from_gzip(cls, blob: bytes) -> "Layer":
        """Return the layer for a gzip file."""
        return cls(blob, digest_of(gzip.decompress(blob)))


def entry(name: str, kind: bytes = tarfile.DIRTYPE, **attributes: object) -> tarfile.TarInfo:
    """Return a tar entry, by default a directory, with attributes such as `uid`, `mode` and `linkname`."""
    info = tarfile.TarInfo(name.lstrip("/"))
    for key, value in {"type": kind, "mode": 0o755, **attributes}.items():
        setattr(info, key, value)
    return info


def layer(files: Mapping[str, str | bytes], *entries: tarfile.TarInfo) -> Layer:
    """Return a layer with entries that have no content, followed by executable files."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for info in entries:
            archive.addfile(info)
        for name, content in files.items():
            data = content.encode() if isinstance(content, str) else content
            archive.addfile(entry(name, tarfile.REGTYPE, size=len(data)), io.BytesIO(data))
    return Layer(gzip.compress(buffer.getvalue(), 1, mtime=0), digest_of(buffer.getvalue()))


@cache
def native_architecture() -> str:
    """Return this host's architecture, such as `amd64`."""
    return run("dpkg", "--print-architecture").strip()


@dataclass(frozen=True)
class OciImage:
    """An image. `config` has the specification's keys, such as `Cmd`."""

    layers: tuple[Layer, ...]
    config: Mapping[str, Any]
    architecture: str = field(default_factory=native_architecture)

    def with_config(self, **config: Any) -> "OciImage":
        """Return this image with some keys of its configuration replaced."""
        return replace(self, config={**self.config, **config})

    def with_files(self, files: Mapping[str, str | bytes], *entries: tarfile.TarInfo) -> "OciImage":
        """Return this image with one more `layer`."""
        return replace(self, layers=(*self.layers, layer(files, *entries)))

    @property
    def config_blob(self) -> bytes:
        """The image's configuration file."""
        rootfs = {"type": "layers", "diff_ids": [layer.diff_id for layer in self.layers]}
        platform = {"architecture": self.architecture, "os": "linux", "created": "2024-01-02T03:04:05.123456789Z"}
        return json.dumps({**platform, "config": self.config, "rootfs": rootfs}).encode()


@cache
def static() -> OciImage:
    """Return one static program, without a shell or /etc. It serves "static" on port 80 as user 1000."""
    files = layer({"httpd": Path(find_busybox()).read_bytes(), "www/index.html": "static"})
    return OciImage((files,), {"Entrypoint": ["/httpd"], "Cmd": ["-f", "-v"], "User": "1000", "WorkingDir": "/www"})


@cache
def shell() -> OciImage:
    """Return all of busybox, with the users www-data (33) and postgres (999). It serves "shell" on port 80 as root."""
    program = Path(find_busybox())
    applets = sorted(set(run(str(program), "--list").split()) - {"busybox"})
    users = {"root": 0, "www-data": 33, "postgres": 999}
    files = layer(
        {
            "bin/busybox": program.read_bytes(),
            "etc/passwd": "".join(f"{name}:x:{id}:{id}::/home/{name}:/bin/sh\n" for name, id in users.items()),
            "etc/group": "".join(f"{name}:x:{id}:\n" for name, id in users.items()),
            "www/index.html": "shell",
        },
        entry("tmp", mode=0o1777),
        entry("run"),
        *(entry(f"bin/{name}", tarfile.SYMTYPE, linkname="busybox") for name in applets),
    )
    return OciImage((files,), {"Cmd": ["httpd", "-f", "-v", "-h", "/www"], "Env": [_PATH]})


@cache
def nginx() -> OciImage:
    """Return nginx on top of `shell`. It serves "nginx" on port 80, and logs to /dev/stdout and /dev/stderr."""
    program = Layer.from_gzip(cached(CACHE / "oci-nginx", _NGINX_RECIPE).read_bytes())
    files = layer({"etc/nginx/nginx.conf": _NGINX_CONFIG, "www/index.html": "nginx"})
    config = {"Cmd": ["nginx", "-g", "daemon off;"], "Env": [_PATH], "StopSignal": "SIGQUIT"}
    return OciImage((*shell().layers, program, files), config)


@cache
def caddy() -> OciImage:
    """Return Caddy on top of `shell`, with the paths and the command of its official image."""
    program = Layer.from_gzip(cached(CACHE / "oci-caddy", _CADDY_RECIPE).read_bytes())
    files = layer({"etc/caddy/Caddyfile": ":80\n"})
    command = ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"]
    return OciImage((*shell().layers, program, files), {"Cmd": command, "Env": [_PATH, "XDG_DATA_HOME=/data"]})


@cache
def php_fpm() -> OciImage:
    """Return PHP-FPM with PostgreSQL's client on top of `shell`. It runs scripts as www-data, on port 9000."""
    program = Layer.from_gzip(cached(CACHE / "oci-php", _PHP_RECIPE).read_bytes())
    files = layer({"etc/php-fpm.conf": _PHP_CONFIG})
    command = ["php-fpm", "--nodaemonize", "-y", "/etc/php-fpm.conf", "-d", "extension=/usr/lib/php/pgsql.so"]
    return OciImage((*shell().layers, program, files), {"Cmd": command, "Env": [_PATH], "StopSignal": "SIGQUIT"})


@cache
def postgres() -> OciImage:
    """Return PostgreSQL on top of `shell`, with `psql` and `pg_isready`. It trusts every client."""
    program = Layer.from_gzip(cached(CACHE / "oci-postgres", _POSTGRES_RECIPE, str(debian())).read_bytes())
    files = layer({"entrypoint": _POSTGRES_ENTRYPOINT}, entry(PGDATA, uid=999, gid=999, mode=0o700))
    config = {
        "Entrypoint": ["/entrypoint"],
        "Cmd": ["postgres"],
        "User": "postgres",
        "Env": [f"{_PATH}:/usr/lib/postgresql/15/bin", f"PGDATA={PGDATA}", "PGHOST=/tmp", "PGUSER=postgres"],
        "StopSignal": "SIGINT",
        "Volumes": {PGDATA: {}},
    }
    return OciImage((*shell().layers, program, files), config)
