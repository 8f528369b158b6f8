"""Benchmark of one daemon's REST API. tests/bench/README.md describes the suites."""

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import os
import socket
import ssl
import tempfile
import time
from datetime import datetime
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.client import REQUEST_ERRORS, ApiError, Client, Endpoint
from tests.bench.api.measure import Results, summarize
from tests.bench.api.server import (
    CONTAINERS,
    INCUS,
    PORT,
    PROFILES,
    STORAGE_PRESEED,
    Server,
    change_state,
    create_container,
    create_profile,
    image_fingerprint,
    import_image,
    update_profile,
)

SUITES = ("calibrate", "get", "profiles", "lifecycle", "commands", "images", "events", "scale")
"""Methods of `Benchmark`. `scale` is last because it leaves the daemon full."""
_MIB = 1 << 20
_FILE_HEADERS = {"Content-Type": "application/octet-stream", "X-LXD-type": "file"}


class Benchmark:
    """The suites. The letter that starts a measurement's name identifies its suite in recorded results."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.server = Server(options.program, options.dir / "state")
        self.client = Client(self.server.endpoint)
        self.clients = [self.client]
        self.results = Results(self.server.cpu_seconds)
        self.measure = self.results.measure
        self.image = unified(assemble(find_busybox()))
        self.fingerprint = image_fingerprint(self.image)

    async def prepare(self) -> None:
        """Start the daemon and give it a `dir` pool, the image, a TLS listener and a trusted client certificate."""
        self.results.add("cold_start_empty_s", await self.server.start_and_wait())
        self.server.preseed({"config": {"core.https_address": f"127.0.0.1:{PORT}"}, **STORAGE_PRESEED})
        certificate, key = self.options.dir / "client.crt", self.options.dir / "client.key"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:secp384r1 -nodes -subj /CN=bench"
        self.server.run(*request.split(), "-keyout", str(key), "-out", str(certificate))
        encoded = "".join(certificate.read_text().splitlines()[1:-1])
        await self.client.call("POST", "/1.0/certificates", {"type": "client", "name": "bench", "certificate": encoded})
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        tls.load_cert_chain(certificate, key)
        self.clients.append(Client(Endpoint(port=PORT, tls=tls)))
        self._record_rss("idle")
        await import_image(self.client, self.image)

    def _record_rss(self, moment: str) -> None:
        self.results.add(f"rss_MiB.{moment}", self.server.rss_mib())

    async def _create(self, name: str) -> None:
        await create_container(self.client, name, self.fingerprint)

    async def _delete(self, name: str) -> None:
        await self.client.call("DELETE", f"{CONTAINERS}/{name}")

    async def calibrate(self) -> None:
        """Measure the client's own overhead against a server that does nothing."""
        path = self.options.dir / "null.socket"
        with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
            process = multiprocessing.get_context("spawn").Process(target=_serve_constant, args=(listener,))
            process.start()
        try:
            with Client(Endpoint(path)) as client:
                await client.call("GET", "/1.0")
                await self.measure("calibrate.seq", lambda _: client.call("GET", "/1.0"), 1000)
                await self.measure("calibrate.conc32", lambda _: client.call("GET", "/1.0"), 5000, 32)
        finally:
            process.kill()

    async def get(self) -> None:
        """Measure GET /1.0 on each transport."""
        for client in self.clients:
            await self._get(client)

    async def _get(self, client: Client) -> None:
        name, count = f"a.get_{client.endpoint.transport}", self.options.requests
        for _ in range(20):
            await client.call("GET", "/1.0")
        await self.measure(f"{name}.seq", lambda _: client.call("GET", "/1.0"), count)
        await self.measure(f"{name}.conc32", lambda _: client.call("GET", "/1.0"), count * 8, 32)
        unpooled = Client(client.endpoint, keepalive=False)
        await self.measure(f"{name}.newconn", lambda _: unpooled.call("GET", "/1.0"), max(20, count // 5))

    async def profiles(self) -> None:
        """Measure database writes by creating, updating and deleting profiles."""
        client, count = self.client, max(20, self.options.requests // 4)
        await self.measure("b.profile_post.seq", lambda i: create_profile(client, f"b{i}"), count)
        await self.measure("b.profile_get_put_etag.seq", lambda i: update_profile(client, f"b{i}"), count)
        etags = [(await client.request("GET", f"{PROFILES}/b{i}")).headers["etag"] for i in range(count)]

        async def put(i: int) -> None:
            body = {"config": {"user.x": str(time.time())}, "description": "", "devices": {}}
            await client.call("PUT", f"{PROFILES}/b{i}", body, {"If-Match": etags[i]})

        await self.measure("b.profile_put_etag.seq", put, count)
        await self.measure("b.profile_get_put_etag.conc32", lambda i: update_profile(client, f"b{i}"), count, 32)
        await self.measure("b.profile_get.seq", lambda i: client.call("GET", f"{PROFILES}/b{i}"), count)
        await self.measure("b.profile_delete.seq", lambda i: client.call("DELETE", f"{PROFILES}/b{i}"), count)
        count = self.options.requests * 2
        await self.measure("b.profile_post.conc32", lambda i: create_profile(client, f"c{i}"), count, 32)
        await self.measure("b.profile_delete.conc32", lambda i: client.call("DELETE", f"{PROFILES}/c{i}"), count, 32)

    async def lifecycle(self) -> None:
        """Measure creating, starting, stopping, snapshotting, copying and deleting containers."""
        client, count = self.client, self.options.lifecycle

        async def start(i: int) -> None:
            await change_state(client, f"d{i}", "start")

        async def kill(i: int) -> None:
            await change_state(client, f"d{i}", "stop", force=True)

        async def snapshot(i: int) -> None:
            await client.call("POST", f"{CONTAINERS}/d{i}/snapshots", {"name": "s0"})

        async def copy(i: int) -> None:
            source = {"type": "copy", "source": f"d{i}", "container_only": True, "instance_only": True}
            await client.call("POST", CONTAINERS, {"name": f"copy{i}", "profiles": ["default"], "source": source})

        await self.measure("d.create.seq", lambda i: self._create(f"d{i}"), count)
        await self.measure("d.start.seq", start, count)
        await self.measure("d.state_get_running.seq", lambda i: client.call("GET", f"{CONTAINERS}/d{i}/state"), count)
        await self.measure("d.stop_force.seq", kill, count)
        await self.measure("d.start_again.seq", start, min(5, count))
        await self.measure("d.stop_graceful.seq", lambda i: change_state(client, f"d{i}", "stop"), min(5, count))
        await self.measure("d.snapshot.seq", snapshot, count)
        await self.measure("d.copy.seq", copy, count)
        await self.measure("d.delete.seq", lambda i: self._delete(f"copy{i}"), count)
        await self.measure("d.delete_with_snapshot.seq", lambda i: self._delete(f"d{i}"), count)
        count += count // 5
        await self.measure("d.create.conc8", lambda i: self._create(f"d{i}"), count, 8)
        await self.measure("d.start.conc8", start, count, 8)
        await self.measure("d.stop_force.conc8", kill, count, 8)
        await self.measure("d.delete.conc8", lambda i: self._delete(f"d{i}"), count, 8)

    async def commands(self) -> None:
        """Measure exec and file transfers."""

        async def run_true(_: int) -> None:
            body = {"command": ["/bin/true"], "wait-for-websocket": False, "interactive": False}
            result = (await self.client.call("POST", f"{CONTAINERS}/files/exec", body))["metadata"]
            if result["return"] != 0:
                raise ValueError(f"exec returned {result}")

        await self._create("files")
        await change_state(self.client, "files", "start")
        await self.measure("e.exec_true.seq", run_true, max(20, self.options.requests // 10))
        await self.measure("e.exec_true.conc8", run_true, max(40, self.options.requests // 5), 8)
        for client in self.clients:
            await asyncio.to_thread(self._transfer_files, client.endpoint, "running")
        if self.server.program != INCUS:  # Incus ignores the header with which `lxc` creates a directory.
            await asyncio.to_thread(self._push_tree)
        await change_state(self.client, "files", "stop", force=True)
        for client in self.clients:
            await asyncio.to_thread(self._transfer_files, client.endpoint, "stopped")
        await self._delete("files")

    def _push_tree(self) -> None:
        """Measure `lxc file push -r` of 1,000 files of 1 KiB."""
        durations = []
        with tempfile.TemporaryDirectory() as directory:
            for number in range(1000):
                Path(directory, f"file{number}").write_bytes(os.urandom(1024))
            for attempt in range(3):
                started = time.perf_counter()
                self.server.run("lxc", "file", "push", "-q", "-r", "-p", directory, f"files/root/tree{attempt}")
                durations.append(time.perf_counter() - started)
        self._record("e.file_push_1000_files", durations)

    def _transfer_files(self, endpoint: Endpoint, state: str) -> None:
        mib, url = self.options.file_mib, f"{CONTAINERS}/files/files?path=/root/"
        data = os.urandom(_MIB) * mib
        _upload(endpoint, url + "big", data)
        _verify_download(endpoint, url + "big", data)
        pushes, pulls = [], []
        for _ in range(3):
            pushes.append(_upload(endpoint, url + "big", data))
            pulls.append(_download(endpoint, url + "big", len(data)))
        small = [_upload(endpoint, url + "small", b"hello\n") for _ in range(20)]
        suffix = f"{state}_{endpoint.transport}"
        self._record(f"e.file_push{mib}_{suffix}", pushes, len(data))
        self._record(f"e.file_pull{mib}_{suffix}", pulls, len(data))
        self._record(f"e.file_push_6B_{suffix}", small)

    def _record(self, name: str, durations: list[float], size: int = 0) -> None:
        self.results.add(name, summarize(durations, sum(durations), size=size))

    async def images(self) -> None:
        """Measure importing, exporting and deleting a small and a large image."""
        padded = unified(assemble(find_busybox(), padding=self.options.file_mib), compress=False)
        await self.client.call("DELETE", f"/1.0/images/{self.fingerprint}")
        for name, image, count in (("small", self.image, 10), ("padded", padded, 3)):
            url = f"/1.0/images/{image_fingerprint(image)}"
            imports, exports, deletions = [], [], []
            for number in range(count):
                started = time.perf_counter()
                await import_image(self.client, image)
                imports.append(time.perf_counter() - started)
                if number == 0:
                    await asyncio.to_thread(_verify_download, self.client.endpoint, f"{url}/export", image)
                exports.append(await asyncio.to_thread(_download, self.client.endpoint, f"{url}/export", len(image)))
                started = time.perf_counter()
                await self.client.call("DELETE", url)
                deletions.append(time.perf_counter() - started)
            self._record(f"f.image_import_{name}", imports, len(image))
            self._record(f"f.image_export_{name}", exports, len(image))
            self._record(f"f.image_delete_{name}", deletions)
        await import_image(self.client, self.image)

    async def events(self) -> None:
        """Measure event latency. Updating a stopped container is the cheapest background operation."""
        await self._create("events")
        for client in self.clients:
            await self._events(client)
        await self._delete("events")

    async def _events(self, client: Client) -> None:
        container = await client.call("GET", f"{CONTAINERS}/events")
        body = {key: container[key] for key in ("architecture", "config", "devices", "ephemeral", "profiles")}
        messages = await client.websocket("/1.0/events?type=operation")
        first_event: dict[str, float] = {}
        successes: asyncio.Queue[tuple[str, float]] = asyncio.Queue()

        async def listen() -> None:
            async for message in messages:
                now, operation = time.time(), json.loads(message)["metadata"]
                first_event.setdefault(operation["id"], now)
                if operation["status_code"] == 200:
                    successes.put_nowait((operation["id"], now))

        listener = asyncio.create_task(listen())
        rows = []
        started = time.time()
        for number in range(max(1, self.options.requests // 10)):
            body["config"]["user.x"] = str(number)
            requested = time.time()
            envelope = (await client.request("PUT", f"{CONTAINERS}/events", body)).json()
            responded, operation = time.time(), envelope["metadata"]
            await client.wait(envelope["operation"])
            waited = time.time()
            finished, succeeded = "", 0.0
            while finished != operation["id"]:
                finished, succeeded = await asyncio.wait_for(successes.get(), 10)
            first = first_event[finished]
            rows.append(
                {
                    "request_to_first_event": first - requested,
                    "response_to_first_event": first - responded,
                    "created_at_to_first_event": first - datetime.fromisoformat(operation["created_at"]).timestamp(),
                    "request_to_success_event": succeeded - requested,
                    "request_to_wait_reply": waited - requested,
                }
            )
        listener.cancel()
        for name in rows[0]:
            summary = summarize([row[name] for row in rows], time.time() - started)
            self.results.add(f"g.{name}_{client.endpoint.transport}", summary)

    async def scale(self) -> None:
        """Measure a daemon with many containers and profiles.

        Containers are created first because LXD 5.0.2 cannot create any once it has 1,000 profiles.
        """
        client, containers, profiles = self.client, self.options.containers, self.options.profiles
        self._record_rss("before_scale")
        await self.measure(f"c.fill_containers_{containers}", lambda i: self._create(f"s{i}"), containers, 8, 240)
        self._record_rss("after_containers")
        await self._lists("containers", "_before_profiles")
        existing = 0
        for total in sorted({min(100, profiles), min(300, profiles), profiles}):
            await self._add_profiles(existing, total)
            existing = total
        self._record_rss("after_profiles")
        await self._lists("containers", "")
        await self.measure(
            "c.container_state_get.seq", lambda i: client.call("GET", f"{CONTAINERS}/s{i}/state"), min(20, containers)
        )
        await self.measure("c.profile_post_when_full.seq", lambda i: create_profile(client, f"t{i}"), 30)
        self._record_rss("after_reads")
        for number in range(3):
            self.results.add(f"stop_full_s.{number}", self.server.stop())
            self.results.add(f"restart_full_s.{number}", await self.server.start_and_wait())
        await asyncio.sleep(3)
        self._record_rss("full_after_restart")

    async def _add_profiles(self, existing: int, total: int) -> None:
        client, suffix = self.client, f"with_{total}_profiles.seq"
        name = f"c.fill_profiles_{existing}_to_{total}"
        await self.measure(name, lambda i: create_profile(client, f"s{existing + i}"), total - existing, 8, 120)
        await self.measure(f"c.create_{suffix}", lambda i: self._create(f"u{total}-{i}"), 5)
        count = min(20, self.options.containers)
        await self.measure(f"c.container_get_{suffix}", lambda i: client.call("GET", f"{CONTAINERS}/s{i}"), count)
        await self._lists("profiles", f"_at_{total}")
        await self.measure(f"c.delete_{suffix}", lambda i: self._delete(f"u{total}-{i}"), 5)

    async def _lists(self, collection: str, suffix: str) -> None:
        url = {"containers": CONTAINERS, "profiles": PROFILES}[collection]

        async def fetch(query: str) -> None:
            await self.client.request("GET", url + query, timeout=45)

        name = f"c.{collection}_recursion1{suffix}"
        try:
            await fetch("?recursion=1")
        except REQUEST_ERRORS as error:  # LXD 5.0.2 cannot list 1,000 profiles. More attempts would only pile up.
            self.results.add(f"{name}.failed", repr(error))
            return
        await self.measure(f"c.{collection}_urls{suffix}.seq", lambda _: fetch(""), 10, 1, 30)
        await self.measure(f"{name}.seq", lambda _: fetch("?recursion=1"), 10, 1, 30)
        await self.measure(f"{name}.conc8", lambda _: fetch("?recursion=1"), 24, 8, 30)


def _upload(endpoint: Endpoint, url: str, data: bytes) -> float:
    """Push a file and return the seconds that it took."""
    with contextlib.closing(endpoint.connect_blocking()) as connection:
        connection.send(b"")  # Completes the TLS handshake before the clock starts.
        started = time.perf_counter()
        connection.request("POST", url, data, _FILE_HEADERS)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise ApiError(f"POST {url}", response.status, body[:300])
        return time.perf_counter() - started


def _download(endpoint: Endpoint, url: str, size: int) -> float:
    """Download and discard `size` bytes, and return the seconds that it took."""
    with contextlib.closing(endpoint.connect_blocking()) as connection:
        connection.send(b"")
        started = time.perf_counter()
        connection.request("GET", url)
        response, received = connection.getresponse(), 0
        while chunk := response.read(_MIB):
            received += len(chunk)
        if received != size:
            raise ValueError(f"GET {url} returned {received} bytes instead of {size}")
        return time.perf_counter() - started


def _verify_download(endpoint: Endpoint, url: str, expected: bytes) -> None:
    with contextlib.closing(endpoint.connect_blocking()) as connection:
        connection.request("GET", url)
        if connection.getresponse().read() != expected:
            raise ValueError(f"GET {url} did not return the uploaded data")


def _serve_constant(listener: socket.socket) -> None:
    """Answer every request with the same 3 KB response."""
    body = json.dumps({"type": "sync", "metadata": "x" * 3000}).encode()
    response = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(response * data.count(b"\r\n\r\n"))

    async def serve() -> None:
        await (await asyncio.start_unix_server(handle, sock=listener)).serve_forever()

    asyncio.run(serve())


async def run(options: argparse.Namespace) -> None:
    """Run the selected suites. A suite that fails is recorded, and the others still run."""
    benchmark = Benchmark(options)
    await benchmark.prepare()
    for suite in (suite for suite in SUITES if suite in options.suites):
        try:
            await getattr(benchmark, suite)()
        except REQUEST_ERRORS as error:
            benchmark.results.add(f"{suite}.failed", repr(error))
    benchmark.server.stop()
    benchmark.results.save(options.out, options.dir)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help='"lxd", or the path of tests/bench/incus or of an lxd-node executable')
    parser.add_argument("dir", type=Path, help="empty working directory")
    parser.add_argument("out", type=Path, help="JSON file for the results")
    parser.add_argument("--suites", nargs="+", choices=SUITES, default=SUITES)
    parser.add_argument("--requests", type=int, default=400, help="scale of the request counts")
    parser.add_argument("--lifecycle", type=int, default=20, help="containers in the lifecycle suite")
    parser.add_argument("--containers", type=int, default=200, help="containers in the scale suite")
    parser.add_argument("--profiles", type=int, default=1000, help="profiles in the scale suite")
    parser.add_argument("--file-mib", type=int, default=64, help="size of the large file and image")
    asyncio.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
