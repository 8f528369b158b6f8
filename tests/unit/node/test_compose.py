"""From a normalized Compose document to a stack, and from that to a plan."""

import io
import json
import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node import cli
from lxdnode.node.cli.application_spec import Port
from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import local_files, plan, settings
from lxdnode.node.cli.compose.edits import Comparison, Edit, FileState
from lxdnode.node.cli.compose.files import Files
from lxdnode.node.cli.compose.local_files import Content, LocalFiles
from lxdnode.node.cli.compose.model import (
    INACTIVE,
    OUTSIDE,
    PENDING,
    PULLED,
    Json,
    Options,
    Owner,
    ProjectObjects,
    Refused,
    Stack,
)
from lxdnode.node.cli.compose.translation import translate
from lxdnode.node.projects import restrictions
from lxdnode.node.records.projects import Project
from tests.harness.compose_plans import (
    AFTER_JOB,
    NETWORK,
    OWNER,
    RESTRICTED,
    SITE,
    brought_up,
    disks,
    image_of,
    outline,
    stack_of,
    text_of,
)


@pytest.mark.parametrize(
    ("service", "keys"),
    [
        ({}, {"oci.init": "false", "boot.autorestart": None, "cluster.failover": None}),
        ({"init": True}, {"oci.init": "true"}),
        ({"command": "redis --save '1 2'"}, {"oci.command": "redis --save '1 2'", "oci.entrypoint": None}),
        ({"entrypoint": ["a", "b c"], "command": ["d", ""]}, {"oci.entrypoint": "a 'b c'", "oci.command": "d ''"}),
        ({"entrypoint": [], "command": ["d"]}, {"oci.entrypoint": "d", "oci.command": None}),
        ({"environment": {"A": "1", "B": None}}, {"environment.A": "1", "environment.B": None}),
        ({"environment": {"B": "", "A": "", "C": 0}}, {"oci.empty_variables": "A B", "environment.C": "0"}),
        ({"user": "bob"}, {"oci.uid": "bob", "oci.gid": None}),
        ({"user": "5:6"}, {"oci.uid": "5", "oci.gid": "6"}),
        ({"restart": "always"}, {"boot.autorestart": "true", "boot.autostart": "true"}),
        ({"restart": "unless-stopped"}, {"boot.autorestart": "true", "boot.autostart": None}),
        ({"restart": "on-failure:3"}, {"boot.autorestart": "on-failure:3"}),
        ({"restart": "no"}, {"boot.autorestart": "false"}),
        ({"mem_limit": "1.5g", "cpus": 0.07}, {"limits.memory": "1610612736", "limits.cpu.allowance": "7ms/100ms"}),
        ({"deploy": {"resources": {"limits": {"memory": "1M"}}}}, {"limits.memory": "1048576"}),
        ({"cpuset": "1", "pids_limit": -1}, {"limits.cpu": "1-1", "limits.processes": None}),
        ({"ulimits": {"nofile": {"soft": 1, "hard": -1}}}, {"limits.kernel.nofile": "1:unlimited"}),
        ({"ulimits": {"core": {}}}, {"limits.kernel.core": "0:0"}),
        ({"stop_grace_period": "1m30s"}, {"boot.host_shutdown_timeout": "90"}),
        ({"healthcheck": {"test": "a || b"}}, {"healthcheck.command": "/bin/sh -c 'a || b'"}),
        ({"healthcheck": {"test": ["CMD", "a"], "timeout": "1ms"}}, {"healthcheck.timeout": "1"}),
        ({"healthcheck": {"test": ["NONE"]}}, {"healthcheck": "false"}),
        ({"labels": {"compose.stack": "x"}}, {"user.label.compose.stack": "x", "user.compose.stack": "shop"}),
        ({"privileged": False, "x-mine": 1, "cap_add": ["CHOWN"]}, {"oci.capabilities": None}),
        ({"cap_drop": ["all"]}, {"oci.capabilities": "none"}),
        ({"cap_drop": ["ALL"], "cap_add": ["setgid", "CAP_CHOWN"]}, {"oci.capabilities": "CHOWN,SETGID"}),
        (
            {"cap_drop": "NET_RAW SETUID SETGID SETFCAP SETPCAP cap_mknod KILL".split(), "cap_add": ["KILL"]},
            {"oci.capabilities": "AUDIT_WRITE,CHOWN,DAC_OVERRIDE,FOWNER,FSETID,KILL,NET_BIND_SERVICE,SYS_CHROOT"},
        ),
        ({"security_opt": ["no-new-privileges"]}, {"oci.no_new_privileges": "true"}),
        ({"security_opt": ["no-new-privileges:true", "label:disable"]}, {"oci.no_new_privileges": "true"}),
        ({"security_opt": ["no-new-privileges=true"]}, {"oci.no_new_privileges": "true"}),
        ({"security_opt": ["no-new-privileges=false"]}, {"oci.no_new_privileges": "false"}),
        ({"read_only": True, "stop_signal": "SIGINT"}, {"oci.readonly": "true", "oci.stop_signal": "SIGINT"}),
        ({"hostname": "mx", "domainname": "a.org"}, {"oci.hostname": "mx", "oci.domainname": "a.org"}),
        ({"deploy": {"restart_policy": {"condition": "any"}}}, {"boot.autorestart": "true"}),
        ({"restart": "always", "deploy": {"restart_policy": {"condition": "none"}}}, {"boot.autorestart": "false"}),
        (
            {"deploy": {"restart_policy": {"condition": "on-failure", "max_attempts": 2}}},
            {"boot.autorestart": "on-failure:2"},
        ),
    ],
)
def test_settings_become_keys(service: Json, keys: dict[str, str | None]) -> None:
    config = stack_of({"web": service}).services[0].config
    assert {key: config.get(key) for key in keys} == keys


@pytest.mark.parametrize(
    ("entry", "port"),
    [
        ({"published": 81, "target": 80}, Port("81", "80")),
        ({"published": "1", "target": 2, "host_ip": "::1", "mode": "ingress"}, Port("1", "2", "tcp", "::1")),
        ("81:80/udp", Port("81", "80", "udp")),
        ("::1:7:8/tcp", Port("7", "8", "tcp", "::1")),
    ],
)
def test_ports_of_both_versions(entry: Any, port: Port) -> None:
    assert settings.port(entry) == port


@pytest.mark.parametrize(
    ("service", "context", "message"),
    [
        ({"build": {"context": "."}, "image": None}, {}, "web.build: not supported. Build the image"),
        ({"cap_drop": ["FLY"]}, {}, 'web.cap_drop: Unknown capability "FLY"'),
        ({"security_opt": ["seccomp:unconfined"]}, {}, "security.syscalls.deny"),
        ({"security_opt": ["no-new-privileges:maybe"]}, {}, "Write no-new-privileges:true"),
        ({"hostname": "a b"}, {}, "web.hostname"),
        ({"tmpfs": "/a:dev"}, {}, "not supported: dev. Use only: size"),
        ({"tmpfs": "/a:uid=bob"}, {}, 'invalid uid "bob"'),
        ({"deploy": {"restart_policy": {"max_attempts": 2}}}, {}, "restart_policy: .* on-failure"),
        ({"pid": "host"}, {}, "web.pid: not supported. Run both programs in one service"),
        ({}, {"top": {"networks": {"default": {"ipam": {"config": [{}]}}}}}, "ipam. .*external network"),
        ({"cap_add": ["SYS_MODULE"]}, {}, "SYS_MODULE"),
        ({"deploy": {"replicas": 2}}, {}, "one instance"),
        ({"scale": 0}, {}, "web.scale"),
        ({"image": "UPPER"}, {}, "web.image"),
        ({"ports": [{"target": 80}]}, {}, "random port"),
        ({"volumes": ["/var/run/docker.sock:/s:ro"]}, {}, "Docker socket"),
        ({"volumes": ["/proc:/host"]}, {}, "host's system"),
        ({"volumes": ["/shop/a:/a:rshared"]}, {}, "rshared"),
        ({"volumes": ["v:/a"]}, {"top": {"volumes": {"v": {"external": True}}}}, "volumes.v: the external volume"),
        ({"volumes": ["v:/a"]}, {"top": {"volumes": {"v": {"driver_opts": {"type": "nfs"}}}}}, "volumes.v: not sup"),
        ({"networks": {"n": {"ipv4_address": "10.0.0.2"}}}, {}, "ipv4_address"),
        ({"secrets": [{"source": "s"}]}, {"top": {"secrets": {"s": {"environment": "S"}}}}, "the variable S"),
        ({"links": ["web"]}, {}, "cycle"),
        ({"ports": ["80:80"]}, {"site": RESTRICTED}, "Use --address"),
        ({"volumes": ["/srv:/a"]}, {"site": RESTRICTED}, "cannot mount /srv"),
        ({"volumes": ["/srv:/a"]}, {"is_remote": True}, "not from this computer"),
        ({"volumes": ["/a"]}, {"site": replace(SITE, project={"limits.disk": "1GB"})}, "--volume-size"),
        ({"volumes": ["/srv:/a"]}, {"protect": True}, "files of this host"),
        ({"ports": ["10.0.0.1:80:80"]}, {"protect": True}, "would not follow"),
        ({}, {"protect": True, "site": replace(SITE, failover_problems=("three members",))}, "three members"),
        ({}, {"address": "192.0.2.1"}, "no service publishes"),
    ],
)
def test_refusals(service: Json, context: Json, message: str) -> None:
    with pytest.raises(Refused, match=message):
        stack_of({"web": service}, **context)


def test_settings_without_effect_are_named() -> None:
    web = {"logging": {"options": {"max-size": "1m"}}, "volumes": ["v:/v"]}
    web |= {"healthcheck": {"start_interval": "1s"}}
    assert stack_of({"web": web}, top={"volumes": {"v": {"labels": {"a": "b"}}}}).notes == (
        "web: logging.options has no effect",
        "web: healthcheck.start_interval has no effect",
        "volumes.v: labels have no effect",
    )


def test_image_is_used_instead_of_a_build() -> None:
    stack = stack_of({"web": {"build": {"context": "."}, "deploy": {"restart_policy": {"delay": "5s"}}}})
    assert stack.services[0].image == "docker.io/library/app:latest"
    assert stack.notes == (
        "web: deploy.restart_policy.delay has no effect",
        "web: build has no effect. The image app comes from its registry",
    )


@pytest.mark.parametrize(
    ("service", "keys"),
    [
        ({"tmpfs": "/t"}, {"raw.mount.options": "noexec,nosuid"}),
        ({"tmpfs": ["/t:exec,suid,ro"]}, {"readonly": "true"}),
        ({"tmpfs": ["/t:ro,rw,noexec,exec,nodev,size=1k"]}, {"raw.mount.options": "nosuid", "size": "1024"}),
        (
            {"tmpfs": ["/t:suid,uid=0,gid=9,mode=750"]},
            {"raw.mount.options": "noexec", "initial.uid": "0", "initial.gid": "9", "initial.mode": "750"},
        ),
        (
            {"volumes": [{"type": "tmpfs", "target": "/t", "tmpfs": {"mode": 0o700}}]},
            {"raw.mount.options": "noexec,nosuid", "initial.mode": "700"},
        ),
    ],
)
def test_options_of_a_tmpfs(service: Json, keys: dict[str, str]) -> None:
    assert disks(stack_of({"web": service})) == {"/t": {"type": "disk", "source": "tmpfs:", "path": "/t"} | keys}


def test_all_problems_are_named_at_once() -> None:
    services = {
        "a_b": {"privileged": True, "network_mode": "host", "volumes": ["v:/v"], "ports": ["80:80"]},
        "a-b": {"volumes": ["v:/v"], "ports": ["80:81"]},
    }
    with pytest.raises(Refused) as refusal:
        stack_of(services, replace(SITE, failover_problems=("three members",)), protect=True)
    places = [problem.partition(":")[0] for problem in refusal.value.problems]
    assert places == ["a_b.privileged", "a_b.network_mode", "a_b.ports", "a_b", "--protect"]


def test_bind_mounts_within_a_writable_one_share_its_volume() -> None:
    stack = stack_of({"a": {"volumes": ["/shop/app/static:/s:ro"]}, "b": {"volumes": ["/shop/app:/app"]}})
    (volume,) = stack.volumes.values()
    assert volume.content == Content("/shop/app", origin="here")
    assert disks(stack)["/s"]["source"] == f"custom/{volume.name}/files/static"


def test_data_of_a_bind_mount_stays_in_use_when_the_outer_mount_is_removed() -> None:
    services = {"db": {"volumes": ["/shop/data/db:/db"]}}
    before = stack_of(services | {"tool": {"volumes": ["/shop/data:/data"]}})
    assert disks(stack_of(services, brought_up(before))) == disks(before)


def brought_down(site: ProjectObjects) -> ProjectObjects:
    for volume in site.volumes.values():
        volume["config"]["user.compose.mounts"] = json.dumps(plan.last_mounts(OWNER, site, volume))
    return replace(site, instances={})


@pytest.mark.parametrize("is_down", [False, True])
def test_renamed_directory_does_not_return_a_service_to_its_first_data(is_down: bool) -> None:
    site = brought_up(stack_of({"db": {"volumes": ["/shop/data:/db"]}}))
    site = brought_down(site) if is_down else site
    renamed = {"db": {"volumes": ["/shop/state:/db", "/shop/other:/other"]}}
    [(name, volume)] = site.volumes.items()
    with pytest.raises(Refused, match=f"lxd-node storage volume set fast {name} user.compose.source=state "):
        plan.up(stack_of(renamed, site), site)
    volume["config"]["user.compose.source"] = "state"
    stack = stack_of({"db": {"volumes": ["/shop/state:/db", "/shop/data:/other"]}}, site)
    assert outline(plan.up(stack, site)).count("create volume") == 1
    assert [name in disks(stack)[path]["source"] for path in ("/db", "/other")] == [True, False]


def test_volume_of_an_inactive_profile_is_known_after_down() -> None:
    site = brought_down(brought_up(stack_of({"db": {}, "backup": {"volumes": ["dumps:/dumps"]}})))
    assert plan.inactive_user(stack_of({"db": {}}, site, {INACTIVE: ["backup"]}), site, "shop_dumps") == "backup"
    assert plan.inactive_user(stack_of({"db": {}}, site), site, "shop_dumps") == ""


def test_new_outer_bind_mount_does_not_replace_data_with_the_local_files() -> None:
    services = {"db": {"volumes": ["/shop/data/db:/db"]}}
    site = brought_up(stack_of(services))
    with pytest.raises(Refused, match="would hide the data of /shop/data/db"):
        stack_of(services | {"tool": {"volumes": ["/shop:/all"]}}, site)


@pytest.mark.parametrize("is_active", [True, False])
def test_read_only_mount_shows_what_services_write_within_it(is_active: bool) -> None:
    services = {"db": {"volumes": ["/shop/data/db:/db"]}}
    before = stack_of(services)
    backup = {"backup": {"volumes": ["/shop/data:/all:ro"]}}
    inner = disks(stack_of(backup | (services if is_active else {}), brought_up(before)))["/all/db"]
    assert (inner["source"], inner["readonly"]) == (disks(before)["/db"]["source"], "true")


def test_read_only_files_tie_nothing_together() -> None:
    service = {"volumes": ["/shop/a.conf:/a:ro", "/etc/localtime:/etc/localtime"], "secrets": [{"source": "s"}]}
    stack = stack_of({"a": service, "b": service}, top={"secrets": {"s": {"file": "/shop/s.txt"}}}, protect=True)
    assert len(stack.volumes) == 6
    assert {path: disk["readonly"] for path, disk in disks(stack).items()} == dict.fromkeys(
        ("/a", "/etc/localtime", "/run/secrets/s"), "true"
    )


def test_volume_paths_of_the_image_get_volumes_unless_they_are_mounted() -> None:
    config = {"image.oci.config": json.dumps({"Volumes": {"/data/": {}, "/data/sub": {}, "/www/cache": {}}})}
    site = replace(SITE, instances={"shop-web": {"name": "shop-web", "config": config, "devices": {}}})
    assert sorted(disks(stack_of({"web": {"volumes": ["v:/www"]}}, site))) == ["/data", "/www"]


def with_volume_path(site: ProjectObjects, path: str) -> ProjectObjects:
    site.instances["shop-web"]["config"]["image.oci.config"] = json.dumps({"Volumes": {path: {}}})
    return site


def test_volume_path_keeps_its_data_below_a_new_mount() -> None:
    before = stack_of({"web": {}}, with_volume_path(brought_up(stack_of({"web": {}})), "/app/data"))
    after = stack_of({"web": {"volumes": ["v:/app"]}}, with_volume_path(brought_up(before), "/app/data"))
    assert disks(after)["/app/data"] == disks(before)["/app/data"]


def test_volume_path_with_a_disk_of_the_user_gets_no_other() -> None:
    site = with_volume_path(brought_up(stack_of({"web": {}})), "/data")
    site.instances["shop-web"]["devices"]["mine"] = {"type": "disk", "pool": "fast", "source": "mine", "path": "/data"}
    assert plan.up(stack_of({"web": {}}, site), site) == []


def test_address_takes_all_ports_but_those_for_another_address() -> None:
    stack = stack_of({"web": {"ports": ["81:80", "127.0.0.1:5:5"]}}, SITE, address="192.0.2.1", protect=True)
    assert stack.forward
    assert [(port["listen_port"], port["target_instance"]) for port in stack.forward["ports"]] == [("81", "shop-web")]
    assert [one["listen"] for one in stack.services[0].devices.values() if "listen" in one] == ["tcp:127.0.0.1:5"]


def test_address_is_not_on_an_internal_network_if_there_is_another() -> None:
    services = {"web": {"ports": ["81:80"], "networks": {"back": None, "default": None}}}
    stack = stack_of(services, top={"networks": {"back": {"internal": True}}}, address="192.0.2.1")
    assert stack.forward and stack.forward["network"] == stack.services[0].devices["eth0"]["network"] == NETWORK


def test_restored_instances_remember_the_address() -> None:
    services = {"db": {"ports": ["5432:5432"]}}
    restored = replace(brought_up(stack_of(services, address="192.0.2.1")), forwards=(), networks={})
    assert plan.present_address(OWNER, restored, services) == "192.0.2.1"
    assert plan.present_address(OWNER, restored, ["renamed"]) == ""
    assert plan.present_address(OWNER, brought_up(stack_of(services)), services) == ""


def test_project_without_networks_uses_names_of_its_own() -> None:
    stack = stack_of({"my_db": {"container_name": "pg"}, "web": {}}, owner=Owner("shop", "blue"))
    service = stack.services[0]
    assert service.devices["eth0"]["dns.aliases"] == "my_db.shop.blue.internal,pg.shop.blue.internal"
    assert (service.config["oci.dns.search"], stack.networks) == ("shop.blue.internal", {})


@pytest.mark.parametrize(
    ("web", "db", "line"),
    [
        ({}, {}, ""),
        ({"dns": ["192.0.2.53"]}, {}, "10.0.0.2 shop-db db"),
        ({"dns_search": ["example.com"]}, {}, "10.0.0.2 shop-db db"),
        ({"networks": {"default": None, "other": None}}, {}, "10.0.0.2 shop-db db"),
        ({}, {"hostname": "db.example.com"}, "10.0.0.2 shop-db db db.example.com"),
        ({"extra_hosts": ["far=::2"]}, {}, "::2 far"),
    ],
)
def test_hosts_file_has_the_names_that_dns_lacks(web: Json, db: Json, line: str) -> None:
    stack = stack_of({"web": web, "db": db}, replace(SITE, addresses={(NETWORK, "shop-db"): ["10.0.0.2"]}))
    lines = [line for name in stack.services[1].volumes for line in text_of(stack.volumes[name]).splitlines()]
    assert line in lines if line else not lines
    assert stack.services[0].devices["eth0"]["dns.aliases"] == "db"


def test_name_that_is_taken_on_a_shared_network_is_left_out() -> None:
    top = {"networks": {"proxy": {"external": True}}}
    services = {name: {"networks": {"proxy": {"aliases": ["pool"]}}} for name in ("db", "web", "gateway")}
    nic = {"type": "nic", "network": "proxy"}
    others: Json = {
        "blog-db": {"name": "blog-db", "config": {}, "devices": {"eth0": nic | {"dns.aliases": "db"}}},
        "gateway": {"name": "gateway", "config": {}, "devices": {"eth0": nic}},
        "web": {"name": "web", "config": {}, "devices": {"eth0": nic | {"network": "lxdbr0"}}},
    }
    site = replace(SITE, networks={"proxy": {"type": "overlay", "config": {}}}, instances=others)
    site = replace(site, addresses={("proxy", "shop-db"): ["10.0.0.2"]})
    stack = stack_of(services, site, top)
    aliases = {service.name: service.devices["eth0"]["dns.aliases"] for service in stack.services}
    assert aliases == {"db": "pool", "gateway": "pool", "web": "web,pool"}
    assert stack.notes[0] == (
        'db: the name "db" is left out on network "proxy", because it belongs to blog-db. '
        "Other stacks reach this service as shop-db"
    )
    assert "10.0.0.2 shop-db db pool" in text_of(stack.volumes[stack.services[2].volumes[0]]).splitlines()
    later = replace(site, instances={**others, **brought_up(stack, site).instances})
    assert stack_of(services, later, top) == stack


def test_restricted_project_gets_only_keys_that_it_permits() -> None:
    stack = stack_of({"web": {"stop_grace_period": "1m", "healthcheck": {"interval": "1s"}}}, RESTRICTED)
    restrictions.check_config(Project(name="blue", config=dict(RESTRICTED.project)), "web", stack.services[0].config)
    assert len(stack.notes) == 2


def test_first_plan_starts_services_in_their_order() -> None:
    stack = stack_of({"app": AFTER_JOB | {"ports": ["1:1"], "volumes": ["v:/v"]}, "job": {}}, address="192.0.2.1")
    assert outline(plan.up(stack, SITE)) == [
        *("create network", "create shop-job", "create shop-app", "create volume"),
        *("start shop-job", "start shop-app", "create forward"),
    ]
    assert plan.up(stack, brought_up(stack)) == []


WEB = AFTER_JOB | {"environment": {"A": "1"}, "volumes": ["/shop/data:/data", "/shop/a.conf:/a:ro"]}


@pytest.mark.parametrize(
    ("web", "job", "version", "steps"),
    [
        ({"environment": {}}, {}, "1", ["change shop-web"]),
        ({"image": "app:2"}, {}, "1", ["pull image", "update shop-web"]),
        ({"image": "app:2", "environment": {}}, {}, "1", ["pull image", "update shop-web"]),
        ({"pull_policy": "always"}, {}, "1", ["pull image"]),
        ({"volumes": ["/shop/a.conf:/a:ro"]}, {}, "1", ["change shop-web"]),
        ({}, {}, "2", ["create volume", "change shop-web", "delete volume"]),
        ({}, {"command": "new"}, "1", ["change shop-job", "start shop-job"]),
        ({}, {"image": "app:2"}, "1", ["pull image", "update shop-job", "start shop-job"]),
        ({}, {"mem_limit": "1g"}, "1", ["change shop-job"]),
    ],
)
def test_only_what_differs_is_changed(web: Json, job: Json, version: str, steps: list[str]) -> None:
    site = brought_up(stack_of({"web": WEB, "job": {}}))
    assert outline(plan.up(stack_of({"web": WEB | web, "job": job}, site, version=version), site)) == steps


@pytest.mark.parametrize(
    ("name", "fields", "keys", "steps"),
    [
        ("shop-web", {"status": "Stopped"}, {}, ["start shop-web"]),
        ("shop-web", {}, {"snapshots.schedule": "@daily"}, []),
        ("shop-web", {}, {"environment.A": "2"}, ["change shop-web"]),
        ("shop-web", {}, {PULLED: "b"}, ["update shop-web"]),
        ("shop-web", {}, {PULLED: "a"}, []),
        ("shop-job", {}, {PENDING: "true"}, ["start shop-job"]),
        ("shop-job", {"state": {"exit_status": 1}}, {}, ["start shop-job"]),
        ("shop-job", {"status": "Running", "state": {}}, {}, ["start shop-job"]),
    ],
)
def test_plan_continues_from_any_state(name: str, fields: Json, keys: Json, steps: list[str]) -> None:
    stack = stack_of({"web": WEB, "job": {}})
    site = replace(brought_up(stack), images=(image_of("c"), image_of("b"), image_of("a")))
    site.instances[name].update(fields)
    site.instances[name]["config"].update(keys)
    assert outline(plan.up(stack, site)) == steps


@pytest.mark.parametrize("keys", [{}, Owner("other").keys("shop-web"), OWNER.keys("original")])
def test_objects_of_others_are_never_touched(keys: dict[str, str]) -> None:
    stack = stack_of({"web": {"volumes": ["v:/v"]}})
    site = brought_up(stack)
    for one in (site.instances["shop-web"], site.volumes["shop_v"], site.networks[NETWORK]):
        one["config"] = keys
    with pytest.raises(Refused) as refusal:
        plan.up(stack, site)
    assert len(refusal.value.problems) == 3
    assert plan.down(OWNER, site, with_data=True) == []


def test_orphan_stays_with_what_it_uses_until_it_is_removed() -> None:
    site = brought_up(stack_of({"web": {}, "old": {"volumes": ["/shop/a.conf:/a:ro", "v:/v"], "networks": {"n": {}}}}))
    stack = stack_of({"web": {}}, site)
    assert plan.up(stack, site) == []
    assert outline(plan.up(stack, site, remove_orphans=True)) == ["delete shop-old", "delete volume", "delete network"]


def test_protection_is_not_a_key_of_the_file() -> None:
    site = brought_up(stack_of({"web": {}}))
    site.instances["shop-web"]["config"]["cluster.failover"] = "true"
    assert plan.up(stack_of({"web": {}}, site), site) == []


def test_up_takes_over_the_address_that_protect_has_given_the_stack() -> None:
    services = {"web": {"ports": ["81:80"]}}
    site = brought_up(stack_of(services, address="192.0.2.1"))
    site = replace(site, forwards=(site.forwards[0] | {"config": {}},))
    assert outline(plan.up(stack_of(services, site, address="192.0.2.1"), site)) == ["change forward"]
    assert "delete forward" not in outline(plan.up(stack_of(services, site), site))


def test_service_of_an_inactive_profile_is_no_orphan() -> None:
    site = brought_up(stack_of({"web": {}, "tool": {"volumes": ["/shop/a.conf:/a:ro"], "networks": {"n": {}}}}))
    stack = stack_of({"web": {}}, site, {INACTIVE: ["tool"]})
    assert plan.up(stack, site, remove_orphans=True) == []


@pytest.mark.parametrize("source", ["v", "/shop/data"])
def test_renamed_service_does_not_run_beside_its_orphan_on_the_same_data(source: str) -> None:
    service = {"volumes": [f"{source}:/data", "v:/ro:ro"], "tmpfs": "/tmp"}
    site = brought_up(stack_of({"db": service}))
    stack = stack_of({"pg": service}, site)
    with pytest.raises(Refused, match="pg would write to the data in /data together with shop-db") as refusal:
        plan.up(stack, site)
    assert len(refusal.value.problems) == 1
    assert outline(plan.up(stack, site, remove_orphans=True)) == ["delete shop-db", "create shop-pg", "start shop-pg"]


def test_volumes_that_a_change_leaves_behind_are_named() -> None:
    before = stack_of({"db": {"volumes": ["/data", "v:/v", "/shop/a.conf:/a:ro"]}})
    site = brought_up(before)
    anonymous = disks(before)["/data"]["source"]
    assert plan.unused_volumes(before, site) == []
    assert plan.unused_volumes(stack_of({"db": {"volumes": ["/data"]}}, site), site) == ["shop_v"]
    renamed = stack_of({"pg": {"volumes": ["/data", "v:/v"]}}, site)
    assert plan.unused_volumes(renamed, site) == []
    after_down = replace(site, instances={})
    assert plan.unused_volumes(renamed, after_down) == [anonymous]
    assert plan.unused_volumes(stack_of({"db": {"volumes": ["v:/v"]}}), after_down) == []


@pytest.mark.parametrize(("mount", "members"), [("v:/v", {"m2"}), ("/srv:/srv", {"m1"}), ("", set())])
def test_stack_goes_where_its_data_is(mount: str, members: set[str]) -> None:
    stack = stack_of({"a": {}, "b": {"volumes": [mount] if mount else []}})
    assert plan.members(stack, replace(brought_up(stack), instances={})) == members


def test_stack_with_parts_on_two_members_is_refused() -> None:
    stack = stack_of({"a": {"volumes": ["v:/v"]}, "b": {"volumes": ["/srv:/srv"]}})
    with pytest.raises(Refused, match="A stack runs on one member, but .* are on m1, m2"):
        plan.up(stack, brought_up(stack))


def test_port_of_the_api_is_refused_before_anything_is_created() -> None:
    site = replace(SITE, api_ports=frozenset({"8443"}))
    stack_of({"web": {"ports": ["8443:8443/udp", "8444:8443"]}}, site)
    with pytest.raises(Refused, match="API listens on 8443"):
        stack_of({"web": {"ports": ["8443:443"]}}, site)


def test_renamed_service_is_not_created_a_second_time() -> None:
    stack = stack_of({"a": {}, "b": {}})
    site = brought_up(stack)
    instances = {"shop-a": site.instances["shop-a"], "new": site.instances["shop-b"] | {"name": "new"}}
    with pytest.raises(Refused, match="lxd-node rename new shop-b"):
        plan.up(stack, replace(site, instances=instances))


def test_down_keeps_a_network_that_another_instance_uses() -> None:
    site = brought_up(stack_of({"a": {}}))
    name = OWNER.network_name("default")
    for users, kept in ((["shop-a"], {}), (["shop-a", "look"], {name: ["look"]})):
        network = site.networks[name] | {"used_by": [f"/1.0/instances/{user}?project=default" for user in users]}
        used = replace(site, networks={name: network})
        assert plan.networks_in_use(OWNER, used) == kept
        assert ("delete network" in outline(plan.down(OWNER, used, with_data=False))) != bool(kept)


def test_services_do_not_join_a_stack_that_someone_else_has_begun() -> None:
    stack = stack_of({"a": {}})
    other = {"name": "spy", "location": "m2", "config": {"stack.name": "shop"}, "devices": {}}
    with pytest.raises(Refused, match='A stack "shop" exists with spy'):
        plan.up(stack, replace(brought_up(stack), instances={"spy": other}))


@pytest.mark.parametrize(("with_data", "volumes"), [(False, 1), (True, 2)])
def test_down_keeps_data_unless_told(with_data: bool, volumes: int) -> None:
    steps = plan.down(OWNER, brought_up(stack_of({"web": WEB, "job": {}})), with_data=with_data)
    assert outline(steps) == ["delete shop-web", "delete shop-job", *["delete volume"] * volumes, "delete network"]


def test_copy_does_not_follow_symlinks(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/etc")
    (tmp_path / "a").write_text("a")
    with tarfile.open(
        fileobj=io.BytesIO(b"".join(local_files.pack(Content(str(tmp_path)), "v", {}, lambda _size: None)))
    ) as archive:
        assert archive.getnames()[1:] == ["backup/volume", "backup/volume/a", "backup/volume/link"]


def test_missing_program_is_named_with_its_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "compose.yaml").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ApiError, match="apt install .*docker-compose"):
        Files.find([f"{tmp_path}/compose.yaml"]).load("shop")


def linked_stack(directory: Path, service: Json, secret: str = "") -> Stack:
    (directory / "shop/real").mkdir(parents=True)
    (directory / "private").mkdir()
    (directory / "private/key").touch()
    links = {"shop/out": "../private", "shop/key": "../private/key", "shop/in": "real", "kernel": "/proc"}
    links |= {"alias": "shop", "beside": "private"}
    for name, target in links.items():
        (directory / name).symlink_to(target)
    document = {"services": {"web": {"image": "app"} | service}, "secrets": {"s": {"file": secret}}}
    return translate(document, Options(owner=OWNER, directory=f"{directory}/shop"), SITE, LocalFiles())


@pytest.mark.parametrize("forged", [".", "..", "/"])
def test_key_of_a_volume_cannot_widen_its_copy(tmp_path: Path, forged: str) -> None:
    """Whoever may edit the project's volumes could otherwise have an administrator upload any file."""
    (tmp_path / "shop/a/site").mkdir(parents=True)
    for name in ("private", "shop/private", "shop/a/private", "shop/a/site/page"):
        (tmp_path / name).touch()
    volume = {"name": "v", "pool": "fast", "config": OWNER.keys("v") | {"user.compose.source": forged}}
    document = {"services": {"web": {"image": "app", "volumes": [f"{tmp_path}/shop/a/site:/site:ro"]}}}
    options = Options(owner=OWNER, directory=f"{tmp_path}/shop")
    (copy,) = translate(document, options, replace(SITE, volumes={"v": volume}), LocalFiles()).volumes.values()
    assert copy.content and copy.content.path.startswith(options.directory)
    found = local_files.scan(copy.content, {})
    assert [Path(name).name for name, entry in found.items() if entry.kind == "file"] == ["page"]


@pytest.mark.parametrize(
    ("mount", "message"),
    [
        ("{}/shop/out:/a", "leads out of"),
        ("{}/shop/out:/a:ro", "leads out of"),
        ("{}/shop/out/key:/a:ro", "leads out of"),
        ("/{}/shop/out:/a", "leads out of"),
        ("{}/alias/out:/a", "leads out of"),
        ("{}/private/../shop/out:/a", "leads out of"),
        ("{}/kernel:/a", "host's system"),
        ("//proc:/a", "host's system"),
    ],
)
def test_mount_cannot_hide_where_it_leads(tmp_path: Path, mount: str, message: str) -> None:
    with pytest.raises(Refused, match=message):
        linked_stack(tmp_path, {"volumes": [mount.format(tmp_path)]})


def test_secret_cannot_hide_where_it_leads(tmp_path: Path) -> None:
    with pytest.raises(Refused, match="leads out of .*private/key"):
        linked_stack(tmp_path, {"secrets": [{"source": "s"}]}, f"{tmp_path}/shop/key")


def test_symlink_within_the_directory_and_a_named_path_of_the_host_are_allowed(tmp_path: Path) -> None:
    stack = linked_stack(tmp_path, {"volumes": [f"{tmp_path}/shop/in:/a", f"{tmp_path}/private:/b"]})
    assert sorted(disks(stack)) == ["/a", "/b"]
    assert "can change it as root of this host" in stack.notes[0]


def test_path_beside_the_directory_is_shown_and_mounted_as_it_really_is(tmp_path: Path) -> None:
    stack = linked_stack(tmp_path, {"volumes": [f"{tmp_path}/beside:/a", f"{tmp_path}/beside/key:/k:ro"]})
    assert disks(stack)["/a"]["source"] == f"{tmp_path}/private"
    assert f"{tmp_path}/private is mounted" in stack.notes[0]
    uses = json.loads(stack.services[0].config[OUTSIDE])
    assert uses == [f"can change {tmp_path}/private", f"reads {tmp_path}/private/key"]


INBOX = {"web": {"volumes": ["/shop/in:/in", "/shop/in/a.txt:/a:ro"]}}


def bound_site(site: ProjectObjects = SITE) -> ProjectObjects:
    """Return the site after `up --bind ./in` on member m1."""
    stack = stack_of(INBOX, site, bind=("/shop/in",))
    after = brought_up(replace(stack, volumes={volume.name: volume for volume in stack.bound.values()}))
    after = replace(after, volumes={**site.volumes, **after.volumes})
    for found in (*after.instances.values(), *after.volumes.values()):
        found["location"] = "m1"
    return after


@pytest.mark.parametrize("lost", [{}, {"instances": {}}, {"volumes": {}}], ids=["later", "after down", "restored"])
def test_bound_path_is_remembered(lost: Json) -> None:
    stack = stack_of(INBOX, replace(bound_site(), **lost))
    assert [disk["source"] for disk in disks(stack).values()] == ["/shop/in", "/shop/in/a.txt"]
    assert "is in no backup, and prevents moves" in stack.notes[0]
    assert not stack.volumes


def test_bound_path_becomes_a_copy_on_request() -> None:
    site = bound_site()
    assert plan.up(stack_of(INBOX, site), site) == []
    steps = plan.up(stack_of(INBOX, site, no_bind=("/shop/in",)), site)
    assert outline(steps) == ["unbind path", "create volume", "change shop-web"]


def test_copy_from_before_bind_returns_only_on_request() -> None:
    before = stack_of(INBOX)
    assert "lacks the data that services" in stack_of(INBOX, brought_up(before), bind=("/shop/in",)).notes[0]
    site = bound_site(brought_up(before))
    with pytest.raises(Refused, match="from before --bind"):
        stack_of(INBOX, site, no_bind=("/shop/in",))
    assert disks(stack_of(INBOX, site, no_bind=("/shop/in",), keep=("/shop/in",))) == disks(before)


@pytest.mark.parametrize(
    ("context", "message"),
    [
        ({"bind": ("/shop/other",)}, "no service mounts /shop/other"),
        ({"bind": ("/shop/in",), "protect": True}, "files of this host"),
        ({"bind": ("/shop/in",), "is_remote": True}, "not from this computer"),
        ({"bind": ("/shop/in",), "site": RESTRICTED}, "cannot mount /shop/in"),
        ({"bind": ("/shop/in",), "no_bind": ("/shop/in/a.txt",)}, "is a part of /shop/in"),
    ],
)
def test_bind_is_refused(context: Json, message: str) -> None:
    with pytest.raises(Refused, match=message):
        stack_of(INBOX, **context)


def test_bound_path_is_left_out_of_the_copy_around_it() -> None:
    stack = stack_of({"web": {"volumes": ["/shop/a:/a", "/shop/a/in:/a/in"]}}, bind=("/shop/a/in",))
    assert [volume.content for volume in stack.volumes.values()] == [
        Content("/shop/a", excluded=("in",), origin="here")
    ]


def test_copy_never_turns_back_into_its_stale_path() -> None:
    before = stack_of({"db": {"volumes": ["/shop/data:/data"]}})
    site = brought_up(before)
    assert stack_of({"db": {"volumes": ["/shop/data:/data:ro"]}}, site).volumes == before.volumes
    with pytest.raises(Refused, match="/shop/data is out of date"):
        stack_of({"db": {"volumes": ["/shop/data:/data"]}}, site, directory="/moved")


def test_edit_restarts_only_the_services_that_mount_the_file() -> None:
    services = {"all": {"volumes": ["/shop/a:/a"]}, "part": {"volumes": ["/shop/a/b:/b"]}, "job": {}}
    stack = stack_of(services)
    site = brought_up(stack)
    comparison = Comparison([Edit("bb", None, FileState("file"))])
    edited = replace(stack, volumes={name: replace(one, comparison=comparison) for name, one in stack.volumes.items()})
    steps = plan.up(edited, site)
    assert outline(steps) == ["change volume", "restart shop-all"]
    assert steps[0].detail == "add /shop/a/bb"
    site.instances["shop-all"]["config"][PENDING] = "true"
    assert outline(plan.up(stack, site)) == ["restart shop-all"]


def test_alias_cannot_leave_the_domain_of_its_stack() -> None:
    with pytest.raises(Refused, match="comma"):
        stack_of({"web": {"hostname": "db.other.blue.internal,a"}}, owner=Owner("shop", "blue"))


def test_refusal_cannot_control_the_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(cli.lxd_node, "main", lambda **_: stack_of({"web": {"restart": "\x1b]52;c;eA==\x07"}}))
    with pytest.raises(SystemExit):
        cli.main()
    assert 'stack:\n  web.restart: unknown policy "\\x1b]52;c;eA==\\x07"' in capsys.readouterr().err
