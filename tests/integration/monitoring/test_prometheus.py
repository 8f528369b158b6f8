"""Debian's Prometheus scrapes a cluster, with the configuration, alert rules and dashboard of doc/monitoring."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from cryptography import x509

from lxdnode.node.metrics.definitions import METRICS
from tests.harness.block import loop_device
from tests.harness.containers import ContainerFactory
from tests.harness.daemons import Cluster, scaled_timeout, within
from tests.harness.metrics import HttpsClient, add_certificate, scrape
from tests.harness.namespaces import Host, run
from tests.harness.servers import host_of
from tests.harness.versions import ROOT

pytestmark = pytest.mark.slow
SHIPPED = ROOT / "doc/monitoring"
RULES = [rule for group in yaml.safe_load((SHIPPED / "alerts.yml").read_text())["groups"] for rule in group["rules"]]
PANELS = json.loads((SHIPPED / "dashboard.json").read_text())["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel.get("targets", ())]
VARIABLES = {"$job": "lxd-node", "$instance": ".*", "$name": ".*", "$__rate_interval": "10m"}


class Prometheus:
    """Client of a Prometheus server in a network namespace."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the series of an instant query."""
        url = "http://127.0.0.1:9090/api/v1/query"
        text = run(*self._host.enter, "curl", "-s", "--data-urlencode", f"query={expression}", url, check=False)
        assert text.startswith('{"status":"success"'), text
        series: list[dict[str, Any]] = json.loads(text)["data"]["result"]
        return series

    def wait_for(self, expression: str) -> None:
        """Wait until a query returns data."""
        within(90, expression, lambda: [one for one in self.query(expression) if "NaN" not in one["value"]])


@pytest.fixture(scope="module")
def prometheus(cluster: Cluster, directory: Path) -> Iterator[Prometheus]:
    """Prometheus, set up as doc/monitoring.md describes, which has scraped every member."""
    home = Path(shutil.copytree(SHIPPED, directory / "prometheus"))
    add_certificate(cluster[1], home, "metrics")
    certificate = cluster[1].get("/1.0")["environment"]["certificate"]
    (home / "lxd-node.crt").write_text(certificate)
    extensions = x509.load_pem_x509_certificate(certificate.encode()).extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    config = yaml.safe_load((home / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": f"{round(scaled_timeout(2))}s", "evaluation_interval": "1s"}
    config["scrape_configs"][0]["static_configs"][0]["targets"] = [member.address for member in cluster.members]
    config["scrape_configs"][0]["tls_config"]["server_name"] = names[0]
    (home / "prometheus.yml").write_text(yaml.safe_dump(config))
    host = host_of(cluster[1])
    options = [f"--config.file={home}/prometheus.yml", f"--storage.tsdb.path={home}/data"]
    with subprocess.Popen([*host.enter, "prometheus", *options, "--web.listen-address=127.0.0.1:9090"]) as process:
        try:
            (client := Prometheus(host)).wait_for("sum(up) == 3")
            yield client
        finally:
            process.kill()


def test_promtool_accepts_the_rules() -> None:
    assert f"{len(RULES)} rules found" in run("promtool", "check", "rules", str(SHIPPED / "alerts.yml"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("alert", "metric", "values"),
    [
        ("LxdNodeInstanceFailedOver", "lxd_node_failover_last_timestamp_seconds", "60x120"),
        ("LxdNodeReplicaOld", "lxd_node_failover_replica_late", "1x60 0x60"),
        ("LxdNodeServiceDown", "lxd_node_finding", "1x60 0x60"),
        ("LxdNodeNotificationsFailing", "lxd_node_notification_channel_up", "0x60 1x60"),
        ("LxdNodeBackupFailing", "lxd_node_backup_failed", "1x60 0x60"),
        ("LxdNodeBackupOverdue", "lxd_node_backup_overdue", "1x60 0x60"),
        ("LxdNodeBackupTargetDamaged", "lxd_node_backup_target_damaged", "1x60 0x60"),
        ("LxdNodeBackupMaintenanceFailing", "lxd_node_backup_target_maintenance_failed", "1x60 0x60"),
    ],
)
def test_alert_fires_and_ends(alert: str, metric: str, values: str, tmp_path: Path) -> None:
    label = 'channel="ops"' if "Notifications" in alert else 'name="db"'
    label = 'target="vault"' if "Backup" in alert else label
    label = 'subject="db"' if "Service" in alert else label
    others = 'job="lxd-node", project="shop", impact="down"'
    firing = f'count(ALERTS{{alertname="{alert}", alertstate="firing", {label}}})'
    case = {
        "interval": "1m",
        "input_series": [{"series": f"{metric}{{{label}, {others}}}", "values": values}],
        "promql_expr_test": [
            {"expr": firing, "eval_time": "40m", "exp_samples": [{"labels": "{}", "value": 1}]},
            {"expr": firing, "eval_time": "90m", "exp_samples": []},
        ],
    }
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(SHIPPED / "alerts.yml")], "tests": [case]}))
    run("promtool", "test", "rules", str(file))


def test_rules_and_dashboard_use_only_defined_metrics() -> None:
    text = " ".join([*QUERIES, *(rule["expr"] for rule in RULES)])
    used = {name.removesuffix("_bucket") for name in re.findall(r"\b(?:lxd|process)_\w+", text)}
    assert used <= {metric.name for metric in METRICS}


@pytest.mark.release
@pytest.mark.cgroup("memory", "io", "pids")
def test_every_dashboard_query_returns_data(make: ContainerFactory, prometheus: Prometheus, tmp_path: Path) -> None:
    with loop_device(tmp_path) as device:
        run("mkfs.ext4", "-q", device)
        # With cgroup v1, the kernel counts I/O only on devices that have a limit.
        disk = {"type": "disk", "source": device, "path": "/data", "limits.max": "500MB"}
        container = make(config={"security.privileged": "true"}, devices={"data": disk})
        container.run("dd", "if=/dev/zero", "of=/data/file", "bs=1M", "count=4", "conv=fsync")
        prometheus.wait_for(f'lxd_disk_written_bytes_total{{device="{Path(device).name}"}} >= 4 * 2^20')
        prometheus.wait_for(f'lxd_filesystem_size_bytes{{device="{device}", fstype="ext4"}} < 2^29')
        container.api.patch(container.url, {"description": "a write, for the fsync histogram"})
        assert len(QUERIES) > 20
        for query in QUERIES:
            prometheus.wait_for(re.sub(r"\$\w+", lambda match: VARIABLES[match[0]], query))


@pytest.mark.release
def test_killed_member_fires_an_alert(cluster: Cluster, prometheus: Prometheus) -> None:
    alert = 'ALERTS{alertname="LxdNodeMemberOffline", alertstate="firing", member="m3"}'
    cluster[1].patch("/1.0", {"config": {"cluster.offline_threshold": "5"}})
    prometheus.wait_for(f"absent({alert})")
    cluster[3].kill()
    try:
        prometheus.wait_for(alert)
        prometheus.wait_for('ALERTS{alertname="LxdNodeNoFailureTolerance"}')
        prometheus.wait_for(f'ALERTS{{alertname="LxdNodeScrapeFailing", instance="{cluster[3].address}"}}')
    finally:
        cluster[3].start().wait_ready(60)
    prometheus.wait_for(f"absent({alert})")


@pytest.mark.release
def test_monitoring_works_without_quorum(cluster: Cluster, make: ContainerFactory, prometheus: Prometheus) -> None:
    container, anonymous = make(), HttpsClient(cluster[1])
    within(60, "m1 is ready", lambda: anonymous.request("GET", "/readyz") == (200, b"ok\n"))
    for member in cluster.members[1:]:
        member.kill()
    try:
        within(60, "no quorum", lambda: anonymous.request("GET", "/readyz") == (503, b"no quorum\n"))
        assert anonymous.status("/healthz") == 200
        metrics = scrape(cluster[1])
        assert metrics.value("lxd_node_raft_has_quorum") == 0
        assert metrics.value("lxd_node_raft_elections_total") >= 1
        assert metrics.select("lxd_procs_total", name=container.name)
        prometheus.wait_for(f'ALERTS{{alertname="LxdNodeNoQuorum", instance="{cluster[1].address}"}}')
    finally:
        for member in cluster.members[1:]:
            member.start()
        for member in cluster.members:
            member.wait_ready(60)
