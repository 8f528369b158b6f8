"""AppArmor profile names and rules, validated by the parser without loading them into the kernel."""

import re
from itertools import product
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import apparmor
from lxdnode.drivers.linux.apparmor import Confinement, KernelFeatures, names, render

NAMES = names("c1", Path("/var/lib/lxd-node"))
STACKING = KernelFeatures(stacking=True, cgroup_namespaces=True)
OLD = KernelFeatures(stacking=False, cgroup_namespaces=False)


def rules(kernel: KernelFeatures = STACKING, **fields: object) -> str:
    """Render the profile of a container."""
    return render(Confinement("c1", **fields), NAMES, kernel)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("kernel", "privileged", "nesting"), list(product([STACKING, OLD], [False, True], [False, True]))
)
async def test_parser_accepts_every_profile_variant(kernel: KernelFeatures, privileged: bool, nesting: bool) -> None:
    raw = "deny /root/secret r,\nmount fstype=nfs,"
    await apparmor.parse(rules(kernel, privileged=privileged, nesting=nesting, raw=raw))


async def test_syntax_error_includes_parser_message() -> None:
    with pytest.raises(DriverError, match="(?s)Invalid AppArmor profile: .*syntax error"):
        await apparmor.parse(rules(raw="allow everything"))


def test_raw_apparmor_lines_come_last() -> None:
    assert rules(raw="deny /a r,\ndeny /b r,").endswith("  deny /a r,\n  deny /b r,\n}\n")


def test_mounts_are_denied_only_if_privileged_without_nesting() -> None:
    assert "deny mount fstype=proc" in rules(privileged=True)
    assert "deny mount" not in rules(privileged=True, nesting=True)
    assert "deny mount" not in rules()


def test_change_profile_requires_kernel_stacking() -> None:
    assert 'change_profile -> ":lxd-c1_<var-lib-lxd-node>://*",' in rules()
    assert "change_profile" not in rules(OLD)
    assert "deny /{,**/}sys/kernel/security/** wkl," in rules(OLD)


def test_profile_and_namespace_names_match_lxd() -> None:
    assert NAMES.profile == "lxd-c1_</var/lib/lxd-node>"
    assert NAMES.namespace == "lxd-c1_<var-lib-lxd-node>"


@pytest.mark.parametrize("state", ["/" + "x" * 245, "/var/lib/a b", "/var/lib/[ab]*", "/var/lib/a:b"])
def test_long_or_special_state_directory_is_hashed(state: str) -> None:
    named = names("c1", Path(state))
    assert re.fullmatch(r"lxd-c1_<[0-9a-f]{64}>", named.profile)
    assert named.namespace == named.profile


def as_regex(pattern: str) -> str:
    """Convert the subset of AppArmor glob syntax that `_other_than` uses to a regular expression."""
    signs = {"{": "(", "}": ")", ",": "|", "?": "[^/]", "*": "[^/]*"}
    return "".join(signs.get(sign, sign) for sign in pattern)


@given(st.text("acdhnopt", max_size=6))
@example("proc")
@example("pro")
@example("procs")
@example("host")
@example("hostname")
@example("hos")
def test_exclusion_pattern_matches_all_other_names(name: str) -> None:
    pattern = apparmor._other_than("proc", "host*")
    expected = bool(name) and name != "proc" and not name.startswith("host")
    assert bool(re.fullmatch(as_regex(pattern), name)) == expected
