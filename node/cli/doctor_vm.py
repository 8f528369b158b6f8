"""`lxd-node doctor --vm`: boot a temporary virtual machine through the API, and report each step."""

import re
import secrets
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import quote

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.client import ApiError, Client

SERVER = "https://images.lxd.canonical.com"
ALIAS = "debian/12"
_BOOT_TIMEOUT = 300.0
"""Seconds, which suffice under emulation."""
_STEP_TIMEOUT = 90.0
_POLL_INTERVAL = 0.5
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_ESCAPES = re.compile(r"\x1b\[[0-9;=?]*[A-Za-z]")
_DISK_TEST = """set -e; dd if=/dev/urandom of=/run/doctor bs=65536 count=64
dd if=/run/doctor of=/doctor bs=65536 conv=fsync
test "$(dd if=/doctor bs=65536 iflag=direct | md5sum)" = "$(md5sum < /run/doctor)"
"""
_REMEDIES = {
    "create": 'Fix the reported error. If the default profile has no root disk, add it with "lxd-node init"',
    "kvm": "Run lxd-node doctor without --vm",
    "host": "Run lxd-node doctor without --vm",
    "image": f"If this host cannot reach {SERVER}, import a VM image and pass its alias with --vm-image",
    "start": 'Fix the reported error. "dmesg" shows the messages of KVM and AppArmor',
    "firmware": 'Reinstall ovmf, and look for messages of KVM in "dmesg". If this host is itself a virtual machine, '
    "check that it has nested virtualization",
    "boot": "Try another image with --vm-image. An image that Secure Boot rejects needs requirements.secureboot=false",
    "agent": 'Run "modprobe vhost_vsock", install incus-agent or lxd-agent, and use an image that loads the agent',
    "disk": 'Check that the storage pool has free space, and look for I/O errors in "dmesg"',
    "network": "Check that the default profile's network has DHCP, and that no firewall on this host blocks it",
    "shutdown": "Use --vm-image to try an image that handles the ACPI power button",
}
"""What to do when a step fails, in the order of the steps."""
_INDEPENDENT = ("disk", "network")
"""The steps after whose failure the others still run."""
_KVM_SUBJECTS = ("", "qemu")
"""The subjects of the findings about KVM in the check `virtual-machines`."""


class _Lacking(Exception):
    """The host lacks something, as the findings in the argument say. The next steps show what still works."""


class _Skipped(Exception):
    """A step does not apply. The message says why."""


class Trial:
    """A test of whether one member can boot a virtual machine.

    Args:
        target: The member, or "" for the local member.
        image: The alias or fingerprint of a local image, or "" to download `ALIAS`.
        show: Called with the name and the result of each step that has passed.
    """

    def __init__(self, client: Client, target: str, image: str, show: Callable[[str, str], None]) -> None:
        self._client = client
        environment = client.request("GET", "/1.0")["environment"]
        self._target = quote(target or (environment["server_name"] if environment["server_clustered"] else ""), safe="")
        self._image = image
        self._show = show
        self._name = f"doctor-{secrets.token_hex(4)}"
        self._url = f"/1.0/instances/{self._name}"
        self._devices: dict[str, dict[str, str]] = {}
        self._known_images = client.request("GET", "/1.0/images")
        self._operation = ""
        self._host_findings: list[dict[str, Any]] = []
        self._report: dict[str, Any] = {"findings": [], "passed": [], "skipped": {}}

    def run(self) -> dict[str, Any]:
        """Boot a temporary virtual machine, and return a report in the form that `lxd-node doctor` uses.

        Whatever the test has created is deleted again, even after a signal.
        """
        for number in _SIGNALS:
            signal.signal(number, signal.default_int_handler)
        try:
            self._run_steps()
        finally:
            with _uninterrupted():
                self._clean_up()
        return self._report

    def _run_steps(self) -> None:
        steps = (self._create, self._check_kvm, self._check_host, self._fill, self._start, self._await_firmware)
        later = (self._await_boot, self._await_agent, self._test_disk, self._await_address, self._shut_down)
        failed = ""
        for (name, remedy), step in zip(_REMEDIES.items(), (*steps, *later), strict=True):
            try:
                if failed:
                    raise _Skipped(f'the step "{failed}" has failed')
                result = step()
            except _Skipped as reason:
                self._report["skipped"][name] = str(reason)
            except _Lacking as lacking:
                self._report["findings"] += [finding | {"check": name} for finding in lacking.args[0]]
            except ApiError as error:
                finding = {"check": name, "severity": "high", "message": str(error), "remedy": remedy}
                self._report["findings"].append(finding)
                failed = "" if name in _INDEPENDENT else name
            else:
                self._report["passed"].append(name)
                self._show(name, result)

    def _create(self) -> str:
        """Create an empty machine, which needs no download, and for which the daemon checks its host."""
        for name, device in self._client.request("GET", "/1.0/profiles/default")["devices"].items():
            if device["type"] == "nic":
                self._devices[name] = device
            elif device["type"] == "disk" and device.get("path") == "/":
                self._devices[name] = {"type": "disk", "path": "/", "pool": device["pool"]}
        self._create_from({"type": "none"})
        return f"QEMU is installed, and {self._name} has been created"

    def _create_from(self, source: dict[str, str]) -> None:
        body = {
            "name": self._name,
            "type": "virtual-machine",
            "description": "Temporary, for lxd-node doctor --vm",
            "ephemeral": True,
            "profiles": [],
            "config": {"limits.memory": "512MiB"},
            "devices": self._devices,
            "source": source,
        }
        self._operate("POST", f"/1.0/instances?target={self._target}", body)

    def _check_kvm(self) -> str:
        report = self._client.request("GET", f"/internal/doctor?target={self._target}")
        if reason := report["skipped"].get("virtual-machines"):
            raise ApiError(reason)
        self._host_findings = [finding for finding in report["findings"] if finding["check"] == "virtual-machines"]
        if findings := [finding for finding in self._host_findings if finding["subject"] in _KVM_SUBJECTS]:
            raise _Lacking(findings)
        return "/dev/kvm is usable"

    def _check_host(self) -> str:
        if findings := [finding for finding in self._host_findings if finding["subject"] not in _KVM_SUBJECTS]:
            raise _Lacking(findings)
        return "qemu-img, the firmware, vsock and an agent are available"

    def _fill(self) -> str:
        self._delete()
        source = {"type": "image", "alias": ALIAS, "server": SERVER, "protocol": "simplestreams", "mode": "pull"}
        if self._image:
            is_alias = self._client.exists(f"/1.0/images/aliases/{quote(self._image, safe='')}")
            source = {"type": "image", "alias" if is_alias else "fingerprint": self._image}
        self._create_from(source)
        if self._client.request("GET", self._url)["config"].get("security.secureboot") == "false":
            return f"{self._image or ALIAS} is unpacked. It does not support Secure Boot"
        return f"{self._image or ALIAS} is unpacked. It boots with Secure Boot"

    def _start(self) -> str:
        self._operate("PUT", f"{self._url}/state", {"action": "start"})
        return "QEMU runs"

    def _await_firmware(self) -> str:
        self._await("UEFI has not looked for a boot loader", lambda: self._has_printed("BdsDxe"), _BOOT_TIMEOUT)
        return "UEFI runs"

    def _await_boot(self) -> str:
        def has_booted() -> bool:
            if re.search("No bootable option|Start PXE|Start HTTP Boot", self._console()):
                raise ApiError(f"UEFI cannot boot the disk. {self._quote_console()}")
            return self._has_printed("login:")

        self._await("The guest has not booted", has_booted, _BOOT_TIMEOUT)
        return "Linux runs"

    def _await_agent(self) -> str:
        self._await("The agent has not responded", self._has_agent, _STEP_TIMEOUT)
        self._execute("true")
        return "The agent runs commands over vsock"

    def _test_disk(self) -> str:
        self._execute(_DISK_TEST)
        return "The guest has read back what it wrote"

    def _await_address(self) -> str:
        def addresses() -> list[str]:
            interfaces = (self._state()["network"] or {}).values()
            return [
                address["address"] for nic in interfaces for address in nic["addresses"] if address["scope"] == "global"
            ]

        if not any(device["type"] == "nic" for device in self._devices.values()):
            raise _Skipped("the default profile has no NIC")
        self._await("The guest has got no address", lambda: bool(addresses()), _STEP_TIMEOUT)
        return f"The guest has got {' and '.join(addresses())}"

    def _shut_down(self) -> str:
        self._operate("PUT", f"{self._url}/state", {"action": "stop", "timeout": int(scaled_timeout(_STEP_TIMEOUT))})
        return "The guest has powered off"

    def _clean_up(self) -> None:
        """Delete the machine and a downloaded image, or raise ApiError with the command for that."""
        try:
            if self._operation:
                with suppress(ApiError):  # It has ended, or cannot be cancelled.
                    self._client.request("DELETE", self._operation)
                with suppress(ApiError):
                    self._client.wait(self._operation)
            self._delete()
            image_urls = set() if self._image else set(self._client.request("GET", "/1.0/images"))
            for url in image_urls:
                image = {} if url in self._known_images else self._client.request("GET", url)
                if image.get("cached") and (image.get("update_source") or {}).get("alias") == ALIAS:
                    self._client.request("DELETE", url)
        except ApiError as error:
            command = shell_command("lxd-node delete --force", self._name)
            raise ApiError(f"Failed to clean up: {error}. Run: {command}") from error

    def _delete(self) -> None:
        try:
            if self._client.request("GET", self._url)["status"] != "Stopped":
                self._operate("PUT", f"{self._url}/state", {"action": "stop", "force": True})
            self._operate("DELETE", self._url)
        except ApiError:
            if self._client.exists(self._url):  # Stopping it deletes it, because it is ephemeral.
                raise

    def _operate(self, method: str, path: str, body: object = None) -> None:
        """Run an operation, so that `_clean_up` can end it."""
        with _uninterrupted():
            self._operation = self._client.start(method, path, body)
        self._client.wait(self._operation)
        self._operation = ""

    def _execute(self, script: str) -> None:
        operation = self._client.start("POST", f"{self._url}/exec", {"command": ["sh", "-c", script]})
        self._await(
            "The command has not ended",
            lambda: self._client.request("GET", operation)["status_code"] >= 200,
            _STEP_TIMEOUT,
        )
        if status := self._client.wait(operation)["return"]:
            raise ApiError(f"The test in the guest has failed with exit status {status}. {self._quote_console()}")

    def _await(self, problem: str, condition: Callable[[], bool], seconds: float) -> None:
        seconds = scaled_timeout(seconds)
        deadline = time.monotonic() + seconds
        while not condition():
            if (status := self._state()["status"]) != "Running":
                raise ApiError(f"{problem}, because the VM is {status.lower()}. {self._quote_console()}")
            if time.monotonic() > deadline:
                raise ApiError(f"{problem} within {seconds:.0f} seconds. {self._quote_console()}")
            time.sleep(_POLL_INTERVAL)  # The API has no events for the guest's progress.

    def _state(self) -> Any:
        try:
            return self._client.request("GET", f"{self._url}/state")
        except ApiError as error:
            if error.code != 404:
                raise
            raise ApiError('QEMU has exited. For the reason, see "journalctl -u lxd-node"') from error

    def _has_agent(self) -> bool:
        return bool(self._state()["processes"] > 0)

    def _has_printed(self, text: str) -> bool:
        """Return whether the console shows a text, or the guest is past that stage."""
        return text in self._console() or self._has_agent()

    def _console(self) -> str:
        with suppress(ApiError):
            return _ESCAPES.sub("", self._client.fetch(f"{self._url}/console").decode(errors="replace"))
        return ""

    def _quote_console(self) -> str:
        lines = [line.strip() for line in self._console().splitlines() if line.strip()]
        return f"The VM's console ends with: {' | '.join(lines[-4:])[-600:]}" if lines else "The VM's console is empty"


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Delay Ctrl-C and the other signals until the end of the block."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
