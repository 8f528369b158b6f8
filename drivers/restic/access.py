"""Where a repository is, and how restic logs in to it.

Secrets reach restic only through its environment and through private files. No option of restic or ssh can be given
from outside, because some of them run commands.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import SplitResult, quote, urlsplit

from lxdnode.drivers.config import parse_bits

CREDENTIALS = {
    "directory": (),
    "rest": ("rest.username", "rest.password"),
    "s3": ("s3.access_key", "s3.secret_key"),
    "sftp": ("ssh.private_key",),
}
"""The names of the credentials of each kind of location. Only a REST server may do without."""
HOST_KEY = "ssh.host_key"
CA_CERTIFICATE = "tls.ca_certificate"
REGION = "s3.region"
DIRECTORY = "/repository"
"""Where a repository in a directory is mounted in the sandbox."""
PRIVATE = "/private"
"""Where `Access.files` are mounted in the sandbox."""
SSH_LOG = "/ssh.log"
"""Where ssh writes its errors in the sandbox. restic often exits before it has passed them on."""
_FORMS = "/DIRECTORY, sftp://USER@HOST[:PORT]/PATH, s3:https://HOST/BUCKET[/PREFIX] or rest:https://HOST/PATH"
_WORD = re.compile(r"[\w:][\w.:-]*", re.ASCII)
_MAX_LENGTH = 1000


def kind_of(location: str) -> str:
    """Return the key in `CREDENTIALS` for a location.

    Raises:
        ValueError: The location is malformed or contains a password.
    """
    if len(location) > _MAX_LENGTH or not location.isprintable():
        raise ValueError(f"Invalid location: it must be one line of at most {_MAX_LENGTH} characters")
    if location.startswith("/"):
        return "directory"
    kind = location.partition(":")[0]
    try:
        url = _url(location)
        is_valid = url.port != 0 and bool(_WORD.fullmatch(url.hostname or "")) and not (url.query or url.fragment)
    except ValueError:
        raise ValueError(f"Invalid location: use {_FORMS}") from None
    if url.password is not None or ("@" in location and kind != "sftp"):  # A password may have a slash.
        raise ValueError("Invalid location: it must not contain a login. Give that as credentials")
    if kind == "sftp":
        is_valid = is_valid and bool(_WORD.fullmatch(url.username or "")) and url.path.strip("/") != ""
    else:
        has_path = kind == "rest" or (kind == "s3" and url.path.strip("/") != "")
        is_valid = is_valid and has_path and url.scheme in ("http", "https")
    if not is_valid:
        raise ValueError(f"Invalid location: use {_FORMS}")
    return kind


def _url(location: str) -> SplitResult:
    return urlsplit(location if location.startswith("sftp:") else location.partition(":")[2])


@dataclass(frozen=True)
class Access:
    """Everything that is needed to open a repository.

    Attributes:
        location: A value that `kind_of` accepts.
        key: The repository's password.
        config: The configuration of the backup target.
        proxies: `HTTP_PROXY` and similar variables.
    """

    location: str
    key: str = field(repr=False)
    credentials: Mapping[str, str] = field(repr=False)
    config: Mapping[str, str]
    proxies: Mapping[str, str] = field(repr=False)

    @property
    def kind(self) -> str:
        """The kind of the location."""
        return kind_of(self.location)

    @property
    def directory(self) -> Path | None:
        """The repository's directory on this host, if it is in one."""
        return Path(self.location) if self.kind == "directory" else None

    def environment(self) -> dict[str, str]:
        """Return restic's variables."""
        return {
            **self.proxies,
            "RESTIC_REPOSITORY": self._repository(),
            "RESTIC_PASSWORD": self.key,
            "AWS_ACCESS_KEY_ID": self.credentials.get("s3.access_key", ""),
            "AWS_SECRET_ACCESS_KEY": self.credentials.get("s3.secret_key", ""),
            "AWS_DEFAULT_REGION": self.config.get(REGION, ""),
        }

    def _repository(self) -> str:
        if self.kind == "directory":
            return DIRECTORY
        url = _url(self.location)
        if self.kind == "sftp":
            return f"sftp:target:{url.path.removeprefix('/~/')}"
        if "rest.username" in self.credentials:
            login = ":".join(quote(self.credentials.get(name, ""), safe="") for name in CREDENTIALS["rest"])
            return f"rest:{url._replace(netloc=f'{login}@{url.netloc}').geturl()}"
        return self.location

    def options(self) -> list[str]:
        """Return restic's options."""
        options = []
        for direction in ("upload", "download"):
            if bits := parse_bits(self.config.get(f"limits.{direction}", "")):
                options.append(f"--limit-{direction}={max(bits // 8192, 1)}")
        if CA_CERTIFICATE in self.config:
            options.append(f"--cacert={PRIVATE}/ca.crt")
        if self.kind == "sftp":
            options.append(f"--option=sftp.command=ssh -E {SSH_LOG} -F {PRIVATE}/ssh_config target -s sftp")
        return options

    def files(self) -> dict[str, str]:
        """Return the contents of the files that `options` refer to, by name."""
        files = {"ca.crt": self.config.get(CA_CERTIFICATE, "")}
        if self.kind != "sftp":
            return files
        url = _url(self.location)
        settings = {
            "HostName": url.hostname,
            "Port": url.port or 22,
            "User": url.username,
            "IdentityFile": f"{PRIVATE}/identity",
            "UserKnownHostsFile": f"{PRIVATE}/known_hosts",
            "HostKeyAlias": "target",
            "StrictHostKeyChecking": "yes",
            "UpdateHostKeys": "no",
            "LogLevel": "ERROR",
            "BatchMode": "yes",
            "ConnectTimeout": 30,
            "ServerAliveInterval": 20,
        }
        return files | {
            "ssh_config": "".join(f"{name} {value}\n" for name, value in settings.items()),
            "identity": self.credentials["ssh.private_key"].strip() + "\n",
            "known_hosts": f"target {self.config[HOST_KEY]}\n",
        }

    def without_secrets(self, text: str) -> str:
        """Return restic's output without the key, the credentials and the logins in URLs."""
        text = re.sub(r"://[^/@\s]*@", "://", text)
        for secret in sorted({self.key, *self.credentials.values()}, key=len, reverse=True):
            text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "(hidden)", text)
        return text
