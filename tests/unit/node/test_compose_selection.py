"""Plans for a part of a stack, for a new image, and for the container of `compose run`."""

from dataclasses import replace

import pytest

from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import plan, selection
from lxdnode.node.cli.compose.model import INACTIVE, PULLED, Json
from tests.harness.compose_plans import AFTER_JOB, OWNER, SITE, brought_up, disks, image_of, outline, stack_of

ADDRESS = "192.0.2.1"
SERVICES: Json = {
    "db": {"volumes": ["rows:/rows"]},
    "job": {},
    "mail": {"ports": ["25:25"], "networks": {"default": None, "other": None}},
    "web": {"ports": ["80:80"], "depends_on": {"db": {"condition": "service_healthy", "restart": True}}},
    "worker": {"depends_on": AFTER_JOB["depends_on"] | {"web": {"condition": "service_started", "restart": True}}},
}


def changed(**edits: Json) -> Json:
    return {name: service | edits.get(name, {}) for name, service in SERVICES.items()}


@pytest.mark.parametrize(
    ("names", "with_needed", "created"),
    [
        (["web"], True, ["network", "shop-db", "shop-web", "volume"]),
        (["web"], False, ["network", "shop-web"]),
        (["worker", "job"], True, ["network", "shop-db", "shop-job", "shop-web", "shop-worker", "volume"]),
    ],
)
def test_up_creates_only_the_named_services(names: list[str], with_needed: bool, created: list[str]) -> None:
    stack = selection.named(stack_of(SERVICES), SITE, names, with_needed=with_needed)
    assert [step.split()[1] for step in outline(plan.up(stack, SITE)) if step.startswith("create")] == created


@pytest.mark.parametrize("address", [ADDRESS, ""])
def test_services_that_are_not_named_keep_their_instances_and_ports(address: str) -> None:
    site = brought_up(stack_of(SERVICES, address=ADDRESS))
    edited = stack_of(changed(web={"ports": ["81:80"]}, mail={"ports": [], "networks": None}), site, address=address)
    stack = selection.named(edited, site, ["web"], with_needed=True)
    steps = outline(plan.up(stack, site, remove_orphans=True))
    assert [step for step in steps if not step.endswith(("forward", "shop-web"))] == []
    assert stack.forward and stack.forward["listen_address"] == ADDRESS
    assert [port["listen_port"] for port in stack.forward["ports"]] == ["25", "81"][: 1 + bool(address)]


@pytest.mark.parametrize("active", ["db", "web"])
def test_service_of_an_inactive_profile_keeps_its_port(active: str) -> None:
    services = {name: SERVICES[name] | {"depends_on": None} for name in (active, "mail")}
    site = brought_up(stack_of(services, address=ADDRESS))
    stack = stack_of({active: services[active]}, site, {INACTIVE: ["mail"]}, address=ADDRESS)
    assert plan.up(selection.named(stack, site, [], with_needed=True), site) == []
    assert outline(plan.up(selection.for_run(stack, site, stack.services[0], "run", with_needed=True), site)) == [
        "create run"
    ]


@pytest.mark.parametrize(("volume", "created"), [("rows", ["run"]), ("dumps", ["shop-tool", "run", "volume"])])
def test_run_gives_new_data_an_instance_that_keeps_it_in_the_stack(volume: str, created: list[str]) -> None:
    site = brought_up(stack_of({"db": SERVICES["db"]}))
    stack = stack_of({"db": SERVICES["db"], "tool": {"volumes": [f"{volume}:/data"], "restart": "always"}}, site)
    stack = selection.for_run(stack, site, stack.services[1], "run", with_needed=True)
    assert outline(plan.up(stack, site)) == [f"create {name}" for name in created]
    assert not any("boot.autostart" in service.config for service in stack.services)


@pytest.mark.parametrize(("status", "deleted"), [("Running", ["run", "shop-db"]), ("Error", ["shop-db"])])
def test_down_does_not_wait_for_the_one_off_of_an_offline_member(status: str, deleted: list[str]) -> None:
    site = brought_up(stack_of({"db": {}}))
    one_off = {"name": "run", "ephemeral": True, "status": status, "config": {"stack.name": "shop"}}
    steps = plan.down(OWNER, replace(site, instances={**site.instances, "run": one_off}), with_data=False)
    assert [step.name for step in steps if step.kind == "instance"] == deleted


def test_unknown_service_is_refused() -> None:
    with pytest.raises(ApiError, match='no service "wbe". Name one of: db, job, mail'):
        selection.named(stack_of(SERVICES), SITE, ["wbe"], with_needed=True)


@pytest.mark.parametrize(
    ("edits", "steps"),
    [
        ({"db": {"command": "new"}}, ["change shop-db", "restart shop-web", "restart shop-worker"]),
        ({"db": {"mem_limit": "1g"}}, ["change shop-db"]),
        (
            {"db": {"command": "a"}, "web": {"command": "b"}},
            ["change shop-db", "change shop-web", "restart shop-worker"],
        ),
        ({"worker": {"command": "new"}}, ["change shop-worker"]),
    ],
)
def test_dependents_restart_if_they_ask_for_it(edits: dict[str, Json], steps: list[str]) -> None:
    site = brought_up(stack_of(SERVICES))
    assert outline(plan.up(stack_of(changed(**edits), site), site)) == steps


def test_instances_record_what_their_start_needs() -> None:
    wanted = stack_of(SERVICES)
    deployed = selection.as_deployed(OWNER, brought_up(wanted)).services
    assert {one.name: (one.after, one.is_job) for one in deployed} == {
        one.name: (one.after, one.is_job) for one in wanted.services
    }
    assert selection.with_dependencies(deployed, ["worker"]) == {"db", "job", "web", "worker"}
    assert selection.with_restarted_dependents(deployed, ["db"]) == {"db", "web", "worker"}


def test_update_brings_the_volumes_and_settings_of_the_new_image() -> None:
    site = brought_up(stack_of({"web": {"environment": {"OLD": "1"}, "ports": ["80:80"]}}))
    site = replace(site, images=(image_of("b", "2", Volumes={"/new": {}}),))
    stack = stack_of({"web": {"image": "app:2", "command": "--new"}}, site)
    assert outline(plan.up(stack, site)) == ["create volume", "update shop-web"]
    patch = plan.patch(stack.services[0], site.instances["shop-web"])
    assert (patch["config"]["environment.OLD"], patch["config"]["oci.command"]) == ("", "--new")
    assert sorted(patch["devices"].values(), key=len) == [{}, disks(stack)["/new"]]


@pytest.mark.parametrize(
    ("reference", "pulled", "fingerprint", "is_outdated"),
    [("latest", "", "a", False), ("latest", "b", "b", True), ("latest", "d", "c", False), ("2", "", "d", True)],
)
def test_choice_of_the_image(reference: str, pulled: str, fingerprint: str, is_outdated: bool) -> None:
    images = (image_of("d", "2"), image_of("c"), image_of("b"), image_of("a"))
    site = replace(brought_up(stack_of({"web": {}})), images=images)
    site.instances["shop-web"]["config"][PULLED] = pulled
    wanted = ("shop-web", f"docker.io/library/app:{reference}")
    assert ((site.image_for(*wanted) or {})["fingerprint"], site.is_outdated(*wanted)) == (fingerprint, is_outdated)


def test_one_off_has_no_name_port_or_anonymous_volume_of_its_service() -> None:
    service = {"ports": ["80:80"], "volumes": ["rows:/rows", "/cache", "/shop/a.conf:/a:ro"], "restart": "always"}
    site = brought_up(stack_of({"web": service}))
    stack = stack_of({"web": service}, site)
    stack = selection.narrowed(stack, site, [selection.as_one_off(stack, stack.services[0], "shop-web-run")])
    [one_off] = stack.services
    assert outline(plan.up(stack, site)) == ["create shop-web-run"]
    assert sorted(disks(stack)) == ["/a", "/rows"]
    assert not [device for device in one_off.devices.values() if {"listen", "dns.aliases"} & device.keys()]
    assert not OWNER.owns({"name": one_off.instance, "config": one_off.config})
    assert (one_off.config["boot.autorestart"], one_off.config.get("boot.autostart")) == ("false", None)
