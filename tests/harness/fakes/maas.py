"""A fake MAAS server with the device endpoints of REST API 2.0, written from the documentation.

It keeps machines, subnets and devices in memory, validates them as MAAS does and requires a fresh OAuth signature.
"""

import ipaddress
import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from itertools import count
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from tests.harness.fakes.https_server import bind
from tests.harness.namespaces import Host

PORT = 5240
Fields = dict[str, list[str]]


class HttpError(Exception):
    """An error response with its HTTP status and body as arguments."""


class FakeMaas:
    """The state of the fake MAAS server.

    Attributes:
        machines: System IDs by host name.
        fails: HTTP methods and operations that fail, such as "link_subnet".
        body_override: If not empty, replaces the body of every 200 response.
    """

    def __init__(self, url: str, machines: list[str]) -> None:
        self.url = url
        self.key = "consumer:token:secret/with=signs"
        self.machines = {name: f"id-{name}" for name in machines}
        self.subnets = [
            {"id": 7, "name": "containers", "cidr": "10.95.0.128/25", "vlan": {"id": 5001}},
            {"id": 8, "name": "containers-v6", "cidr": "fd00:20::/64", "vlan": {"id": 5001}},
            {"id": 9, "name": "backup", "cidr": "10.95.0.64/26", "vlan": {"id": 5002}},
        ]
        self.fails: set[str] = set()
        self.body_override = ""
        self._devices: dict[str, dict[str, Any]] = {}
        self._numbers = count(1)
        self._nonces: set[str] = set()

    @property
    def devices(self) -> dict[str, Any]:
        """Map each device's host name to (parent, {interface: (MAC address, {subnet: IP address})})."""
        return {
            device["hostname"]: (
                device["parent"].removeprefix("id-"),
                {
                    interface["name"]: (
                        interface["mac_address"],
                        {link["subnet"]["name"]: link["ip_address"] for link in interface["links"]},
                    )
                    for interface in device["interface_set"]
                },
            )
            for device in self._devices.values()
        }

    def handle(self, method: str, path: str, authorization: str, fields: Fields) -> Any:
        """Handle a request and return the response data, or None for no content. Raise `HttpError` on errors."""
        self._check_signature(authorization)
        op = fields.pop("op", [""])[0]
        if {op, method} & self.fails:
            raise HttpError(503, "No more IPs available in subnet")
        for pattern, handle in self._handlers(method, op).items():
            if result := re.fullmatch(pattern, path):
                return handle(fields, *result.groups())
        raise HttpError(404, "Not Found")

    def _check_signature(self, authorization: str) -> None:
        values = {key: unquote(value) for key, value in re.findall(r'(\w+)="([^"]*)"', authorization)}
        consumer, token, secret = self.key.split(":")
        wanted = {
            "oauth_version": "1.0",
            "oauth_signature_method": "PLAINTEXT",
            "oauth_consumer_key": consumer,
            "oauth_token": token,
            "oauth_signature": f"&{secret}",
        }
        is_fresh = abs(time.time() - int(values.get("oauth_timestamp", 0))) < 300
        nonce = values.get("oauth_nonce")
        if not (authorization.startswith("OAuth ") and wanted.items() <= values.items() and is_fresh):
            raise HttpError(401, "Authorization Error: Invalid signature")
        if not nonce or nonce in self._nonces:
            raise HttpError(401, "Authorization Error: Nonce already used")
        self._nonces.add(nonce)

    def _handlers(self, method: str, op: str) -> dict[str, Callable[..., Any]]:
        device, interfaces = r"devices/([^/]+)/", r"nodes/([^/]+)/interfaces/"
        interface_path = interfaces + r"(\d+)/"
        table: dict[tuple[str, str], dict[str, Callable[..., Any]]] = {
            ("GET", ""): {"machines/": self._find_machines, "devices/": self._find_devices, "subnets/": self._all},
            ("POST", ""): {"devices/": self._create},
            ("PUT", ""): {device: self._change, interface_path: self._change_interface},
            ("DELETE", ""): {device: self._delete, interface_path: self._delete_interface},
            ("POST", "create_physical"): {interfaces: self._create_interface},
            ("POST", "link_subnet"): {interface_path: self._link},
            ("POST", "unlink_subnet"): {interface_path: self._unlink},
        }
        return table.get((method, op), {})

    def _all(self, _fields: Fields) -> Any:
        return self.subnets

    def _find_machines(self, fields: Fields) -> Any:
        return [
            {"system_id": id, "hostname": name, "fqdn": f"{name}.maas", "domain": {"id": 0, "name": "maas"}}
            for name, id in self.machines.items()
            if name in fields["hostname"]
        ]

    def _find_devices(self, fields: Fields) -> Any:
        addresses = set(fields["mac_address"])
        return [
            device
            for device in self._devices.values()
            if addresses & {interface["mac_address"] for interface in device["interface_set"]}
        ]

    def _create(self, fields: Fields) -> Any:
        self._check_name(fields["hostname"][0], "")
        id = f"d{next(self._numbers)}"
        created = {"system_id": id, "interface_set": []}
        self._devices[id] = created
        try:
            for number, address in enumerate(fields["mac_addresses"]):
                self._create_interface({"mac_address": [address], "name": [f"eth{number}"]}, id)
        except HttpError:
            del self._devices[id]
            raise
        return self._change(fields, id)

    def _change(self, fields: Fields, id: str) -> Any:
        self._check_name(fields["hostname"][0], id)
        if fields["parent"][0] not in self.machines.values() or fields["domain"] != ["maas"]:
            raise HttpError(400, '{"parent": ["Select a valid choice."]}')
        self._device(id).update(hostname=fields["hostname"][0], parent=fields["parent"][0])
        return self._device(id)

    def _check_name(self, name: str, id: str) -> None:
        if any(device["hostname"] == name for other, device in self._devices.items() if other != id):
            raise HttpError(400, '{"hostname": ["Node with this Hostname already exists."]}')

    def _delete(self, _fields: Fields, id: str) -> None:
        self._device(id)
        del self._devices[id]

    def _device(self, id: str) -> dict[str, Any]:
        if id not in self._devices:
            raise HttpError(404, "Not Found")
        return self._devices[id]

    def _interface(self, id: str, number: str) -> dict[str, Any]:
        result = [interface for interface in self._device(id)["interface_set"] if interface["id"] == int(number)]
        if not result:
            raise HttpError(404, "Not Found")
        interface: dict[str, Any] = result[0]
        return interface

    def _create_interface(self, fields: Fields, id: str) -> Any:
        created: dict[str, Any] = {"id": next(self._numbers), "links": [], "vlan": None, "name": "", "mac_address": ""}
        self._device(id)["interface_set"].append(created)
        try:
            return self._change_interface(fields, id, str(created["id"]))
        except HttpError:
            self._device(id)["interface_set"].remove(created)
            raise

    def _change_interface(self, fields: Fields, id: str, number: str) -> Any:
        result, [name], [address] = self._interface(id, number), fields["name"], fields["mac_address"]
        others = [
            interface
            for device in self._devices.values()
            for interface in device["interface_set"]
            if interface is not result
        ]
        if any(interface["mac_address"] == address for interface in others):
            raise HttpError(400, '{"mac_address": ["This MAC address is already in use."]}')
        if any(interface["name"] == name for interface in self._device(id)["interface_set"] if interface is not result):
            raise HttpError(400, '{"name": ["Interface with this name exists."]}')
        vlan = {"id": int(fields["vlan"][0])} if "vlan" in fields else result["vlan"]
        result.update(name=name, mac_address=address, vlan=vlan)
        return result

    def _delete_interface(self, _fields: Fields, id: str, number: str) -> None:
        self._device(id)["interface_set"].remove(self._interface(id, number))

    def _link(self, fields: Fields, id: str, number: str) -> Any:
        result = self._interface(id, number)
        subnet = next(candidate for candidate in self.subnets if candidate["id"] == int(fields["subnet"][0]))
        if result["vlan"] != subnet["vlan"] or fields["mode"] != ["STATIC"]:
            raise HttpError(400, '{"subnet": ["Select a valid choice."]}')
        network = ipaddress.ip_network(str(subnet["cidr"]))
        taken = {
            link["ip_address"]
            for device in self._devices.values()
            for nic in device["interface_set"]
            for link in nic["links"]
        }
        free = (str(address) for address in network.hosts() if str(address) not in taken)
        address = fields["ip_address"][0] if "ip_address" in fields else next(free)
        if address in taken or ipaddress.ip_address(address) not in network:
            raise HttpError(400, '{"ip_address": ["IP address is already in use."]}')
        result["links"].append({"id": next(self._numbers), "mode": "static", "ip_address": address, "subnet": subnet})
        return result

    def _unlink(self, fields: Fields, id: str, number: str) -> Any:
        result = self._interface(id, number)
        result["links"] = [link for link in result["links"] if link["id"] != int(fields["id"][0])]
        return result


@contextmanager
def serve(host: Host, machines: list[str], known: FakeMaas | None = None) -> Iterator[FakeMaas]:
    """Run the server in a host's network namespace. Pass `known` to resume with an earlier state."""
    maas = known or FakeMaas(f"http://{host.address}:{PORT}/MAAS", machines)
    server = bind(host, PORT, _handler(maas))
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield maas
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def _handler(maas: FakeMaas) -> type[BaseHTTPRequestHandler]:
    lock = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        def _answer(self) -> None:
            url = urlsplit(self.path)
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            path = url.path.removeprefix("/MAAS/api/2.0/")
            try:
                with lock:
                    result = maas.handle(
                        self.command, path, self.headers["Authorization"], parse_qs(url.query) | parse_qs(body)
                    )
                status, text = (200, maas.body_override or json.dumps(result)) if result is not None else (204, "")
            except HttpError as refusal:
                status, text = refusal.args
            self.send_response(status)
            if status != 204:
                self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

        do_GET = do_POST = do_PUT = do_DELETE = _answer

        def log_message(self, *_arguments: Any) -> None:
            pass

    return Handler
