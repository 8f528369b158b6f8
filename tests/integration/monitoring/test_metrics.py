"""GET /1.0/metrics, who may read it, and the health checks."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.api import routes
from lxdnode.api.route import ANY
from lxdnode.drivers.linux.container_stats import MAX_INTERFACES
from lxdnode.node.metrics.definitions import MEMBER_METRICS
from lxdnode.node.tls.keypair import generate, save
from tests.harness.containers import RunningContainer, container_factory
from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.metrics import HttpsClient, Scrape, add_certificate, scrape
from tests.harness.namespaces import run

METRICS = "/1.0/metrics"
WEBSOCKET = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version": "13",
}


@pytest.fixture(scope="module")
def container(cluster: Cluster, cluster_fingerprint: str) -> Iterator[RunningContainer]:
    """A running container on the first member."""
    with container_factory(cluster, cluster_fingerprint) as create:
        yield create(config={"limits.memory": "128MiB"})


@pytest.fixture(scope="module")
def keys(cluster: Cluster, directory: Path) -> Path:
    """A directory with the key pairs `client` and `metrics`, which every member knows."""
    (keys := directory / "keys").mkdir()
    for kind in ("client", "metrics"):
        add_certificate(cluster[1], keys, kind)
    for member in cluster.members:
        within(30, "replicated", lambda member=member: len(member.get("/1.0/certificates")) == 2)
    return keys


def in_network_of(container: RunningContainer, script: str) -> None:
    """Run a script with the host's programs in a container's network namespace."""
    run("nsenter", "--net", "--target", str(container.api.get(f"{container.url}/state")["pid"]), "sh", "-ec", script)


@pytest.mark.extension("metrics")
@pytest.mark.cgroup("memory", "pids")
def test_container_metrics_follow_its_usage(cluster: Cluster, container: RunningContainer) -> None:
    labels = {"project": "default", "name": container.name, "type": "container"}
    container.run("sh", "-c", "mkdir /m && mount -t tmpfs tmpfs /m && dd if=/dev/zero of=/m/file bs=1M count=16")
    metrics = scrape(cluster[2], "?target=m1")
    assert [sample.labels for sample in metrics.select("lxd_procs_total")] == [labels]
    assert metrics.value("lxd_procs_total") >= 1
    assert metrics.value("lxd_memory_MemTotal_bytes", **labels) == 128 * 2**20
    assert metrics.value("lxd_memory_MemFree_bytes", **labels) <= 112 * 2**20
    within(30, "tmpfs counts", lambda: scrape(cluster[1]).value("lxd_memory_Shmem_bytes") > 2**23)
    space = os.statvfs(cluster[1].directory)
    assert metrics.value("lxd_filesystem_size_bytes", mountpoint="/", device="") == space.f_blocks * space.f_frsize
    assert metrics.value("lxd_node_instances", status="running") == 1
    assert not scrape(cluster[2]).select("lxd_procs_total")


@pytest.mark.extension("metrics_memory_oom_total", "instances_state_total")
@pytest.mark.cgroup("memory")
def test_memory_limit_and_its_victims_are_reported(cluster: Cluster, container: RunningContainer) -> None:
    assert container.api.get(f"{container.url}/state")["memory"]["total"] == 128 * 2**20
    assert [sample.value for sample in scrape(cluster[1]).select("lxd_memory_OOM_kills_total")] == [0]
    container.api.patch(container.url, {"config": {"limits.memory.swap": "false"}})
    assert container.fails("dd", "if=/dev/zero", "of=/dev/null", "bs=400M", "count=1")
    assert scrape(cluster[1]).value("lxd_memory_OOM_kills_total") >= 1


@pytest.mark.extension("metrics_cpu_effective_total")
@pytest.mark.cgroup("cpuset")
def test_effective_cpus_follow_the_limit(cluster: Cluster, container: RunningContainer) -> None:
    assert scrape(cluster[1]).value("lxd_cpu_effective_total") == int(container.run("nproc"))
    container.api.patch(container.url, {"config": {"limits.cpu": "1"}})
    within(30, "one CPU", lambda: scrape(cluster[1]).value("lxd_cpu_effective_total") == 1)
    container.api.lxc("config", "unset", container.name, "limits.cpu")


def test_incus_client_gets_the_names_of_incus(container: RunningContainer) -> None:
    body = container.api.request("GET", f"{METRICS}?target=m1", headers={"User-Agent": "Incus 7.0"})[2]
    assert b"\nincus_cpu_seconds_total{" in body and b"\nlxd_node_ready " in body and b"lxd_cpu" not in body


@pytest.mark.extension("metrics_cpu_seconds")
def test_cpu_time_is_in_seconds(cluster: Cluster, container: RunningContainer) -> None:
    def seconds() -> float:
        return float(container.api.get(f"{container.url}/state")["cpu"]["usage"] / 1e9)

    while (before := seconds()) < 0.3:
        container.run("sh", "-c", "i=0; while [ $i -lt 100000 ]; do i=$((i+1)); done")
    metrics = scrape(cluster[1])
    assert before / 2 < metrics.value("lxd_cpu_seconds_total", name=container.name) < seconds() * 2
    assert {sample.labels["mode"] for sample in metrics.select("lxd_cpu_seconds_total")} == {"user", "system"}


@pytest.mark.extension("network_counters_errors_dropped")
def test_dropped_packets_are_counted(cluster: Cluster, container: RunningContainer) -> None:
    # With the peer's smaller MTU, a veth interface drops large packets.
    in_network_of(
        container,
        "ip link add lossy type veth peer name sink mtu 500; ip link set lossy up; ip link set sink up;"
        "ip address add 192.0.2.1/24 dev lossy; ip neighbour add 192.0.2.2 lladdr 02:00:00:00:00:01 dev lossy",
    )

    def dropped() -> int:
        in_network_of(container, "ping -c 1 -W 0.01 -s 1200 192.0.2.2 || true")
        return int(container.network()["lossy"]["counters"]["packets_dropped_outbound"])

    count = within(30, "a packet is dropped", dropped)
    counters = container.network()["lossy"]["counters"]
    assert (counters["errors_received"], counters["errors_sent"], counters["packets_dropped_inbound"]) == (0, 0, 0)
    metrics = scrape(cluster[1])
    assert metrics.value("lxd_network_transmit_drop_total", device="lossy") >= count
    assert metrics.value("lxd_network_receive_drop_total", device="lossy") == 0
    in_network_of(container, "ip link delete lossy")


def test_labels_are_bounded(cluster: Cluster, container: RunningContainer) -> None:
    in_network_of(container, f"seq -f 'link add veth%g group 7 type veth' 100 {100 + MAX_INTERFACES} | ip -batch -")
    cluster[1].request("GET", "/invented")
    cluster[1].request("INVENTED", "/1.0")
    cluster[1].request("GET", "/1.0/profiles/invented")
    metrics = scrape(cluster[1])
    in_network_of(container, "ip link delete group 7")
    devices = {sample.labels["device"] for sample in metrics.select("lxd_network_receive_bytes_total")}
    assert len(devices) == MAX_INTERFACES and {"lo", "eth0"} < devices
    assert "invented" not in str(metrics.samples).lower()
    assert metrics.value("lxd_node_api_requests_total", method="GET", route="/1.0/profiles/<name>", code="404") >= 1


def test_member_metrics_describe_the_cluster(cluster: Cluster, container: RunningContainer, keys: Path) -> None:
    def check() -> bool:
        scrapes = [scrape(member) for member in cluster.members]
        assert sum(metrics.value("lxd_node_raft_is_leader") for metrics in scrapes) == 1
        for metrics in scrapes:
            names = {sample.name.removesuffix("_bucket") for sample in metrics.samples}
            optional = {"project", "channel", "target"}
            assert {one.name for one in MEMBER_METRICS if not optional & set(one.labels)} <= names
            assert metrics.value("lxd_node_raft_failure_tolerance") == metrics.value("lxd_node_ready") == 1
            assert metrics.value("lxd_node_member_online") == metrics.value("lxd_node_raft_voters") == 3
        return True

    within(60, "all members report a healthy cluster", check)
    before = scrape(cluster[1])
    with pytest.raises(ApiError, match="already running"):
        cluster[1].put(f"{container.url}/state", {"action": "start"})
    cluster[1].patch("/1.0/profiles/default", {"description": "written"})
    for metric, labels in {
        "lxd_node_raft_applied_index": {},
        "lxd_node_raft_fsync_duration_seconds_sum": {},
        "lxd_node_operations_total": {"status": "failure"},
    }.items():
        within(
            30,
            f"{metric} grows",
            lambda m=metric, labels=labels: scrape(cluster[1]).value(m, **labels) > before.value(m, **labels),
        )
    assert 0 < before.value("lxd_node_storage_pool_used_bytes") <= before.value("lxd_node_storage_pool_size_bytes")
    expiries = before.select("lxd_node_certificate_expiry_timestamp_seconds")
    assert sorted(sample.labels["type"] for sample in expiries) == ["client", "member", "metrics", "server"]


@pytest.mark.slow
def test_metrics_certificate_reads_only_metrics(cluster: Cluster, container: RunningContainer, keys: Path) -> None:
    client, anonymous = HttpsClient(cluster[2], keys / "metrics"), HttpsClient(cluster[2])
    status, body = client.request("GET", f"{METRICS}?target=m1")
    assert status == 200 and Scrape(body).value("lxd_node_info", member="m1") and body.endswith(b"# EOF\n")
    assert anonymous.status(METRICS) == anonymous.status(f"{METRICS}?target=m1") == 403
    assert client.request("GET", METRICS, {"Origin": "https://example.com"})[0] == 403
    assert b'"auth":"untrusted"' in client.request("GET", "/1.0")[1]
    for route in routes.declarations():
        if route.path in (METRICS, "/readyz") or route.method == ANY or route.path.startswith("/1.0/containers"):
            continue
        path = re.sub("<[^>]+>", container.name, route.path) + "?target=m1"
        request = (route.method, path, WEBSOCKET if route.websocket else {})
        if route.allow_untrusted:
            assert client.request(*request)[0] == anonymous.request(*request)[0], route.path
        else:
            assert client.request(*request)[0] == 403, route.path


def test_lxc_manages_metrics_certificates(cluster: Cluster, tmp_path: Path) -> None:
    member, pair = cluster[3], generate()
    save(tmp_path, "prometheus", pair)
    client = HttpsClient(member, tmp_path / "prometheus")
    member.lxc("config", "trust", "add", str(tmp_path / "prometheus.crt"), "--type", "metrics")
    assert b"metrics,prometheus.crt," in member.lxc("config", "trust", "list", "--format", "csv").stdout
    shown = member.lxc("config", "trust", "show", pair.fingerprint[:12]).stdout
    member.lxc("config", "trust", "edit", pair.fingerprint[:12], stdin=shown.replace(b"prometheus.crt", b"renamed"))
    url = f"/1.0/certificates/{pair.fingerprint}"
    assert (member.get(url)["name"], member.get(url)["type"]) == ("renamed", "metrics")
    with pytest.raises(ApiError, match="The certificate type cannot be changed"):
        member.patch(url, {"type": "client"})
    duplicate = member.lxc("config", "trust", "add", str(tmp_path / "prometheus.crt"), check=False)
    assert b"already in trust store" in duplicate.stderr
    assert (client.status(METRICS), client.status("/1.0/profiles")) == (200, 403)
    member.lxc("config", "trust", "remove", pair.fingerprint[:12])
    assert client.status(METRICS) == 403


@pytest.mark.extension("metrics_authentication")
def test_authentication_can_be_disabled(cluster: Cluster) -> None:
    anonymous = HttpsClient(cluster[2])
    cluster[1].lxc("config", "set", "core.metrics_authentication", "false")
    try:
        within(30, "metrics are public", lambda: anonymous.status(f"{METRICS}?target=m3") == 200)
        assert anonymous.status("/1.0/profiles") == 403
    finally:
        cluster[2].lxc("config", "unset", "core.metrics_authentication")
    assert anonymous.status(METRICS) == 403


def test_metrics_address_serves_only_monitoring(cluster: Cluster, keys: Path) -> None:
    member = cluster[2]
    host = member.address.partition(":")[0]
    with pytest.raises(ApiError, match="Address already in use"):
        member.patch("/1.0", {"config": {"core.metrics_address": member.address}})
    cluster[1].lxc("config", "set", "core.metrics_address", host, "--target", "m2")
    assert member.get("/1.0")["config"]["core.metrics_address"] == f"{host}:9100"
    assert "core.metrics_address" not in cluster[1].get("/1.0")["config"]
    anonymous, admin = HttpsClient(member, port=9100), HttpsClient(member, keys / "client", port=9100)
    assert HttpsClient(member, keys / "metrics", port=9100).status(METRICS) == admin.status(METRICS) == 200
    assert anonymous.status(METRICS) == 403
    assert anonymous.request("GET", "/healthz") == (200, b"ok\n")
    assert anonymous.request("HEAD", "/healthz") == (200, b"")
    assert admin.status("/1.0/profiles") == admin.status("/1.0/images") == 404
    assert admin.request("GET", "/1.0/events", WEBSOCKET)[0] == 404
    assert admin.request("PATCH", "/1.0")[0] == 403
    member.patch("/1.0", {"config": {"core.metrics_address": ""}})
    with pytest.raises(ConnectionError):
        anonymous.status("/healthz")
