"""The dnsmasq command line and files, and the nftables rules of a bridge network."""

from pathlib import Path

from lxdnode.drivers.network import leases
from lxdnode.drivers.network.dnsmasq import StaticLease, command_line, host_files
from lxdnode.drivers.network.firewall import ruleset

D = Path("/d/networks/br0")
V4 = {"ipv4.address": "10.0.0.1/24"}
V6 = {"ipv6.address": "fd42::1/64"}


def words(**config: str) -> str:
    return " ".join(command_line("br0", D, {key.replace("__", "."): value for key, value in config.items()}))


def test_default_ipv4_dhcp_range_starts_at_second_host() -> None:
    assert words(ipv4__address="10.0.0.1/24").startswith(
        "dnsmasq --strict-order --bind-interfaces --pid-file=/d/networks/br0/private/dnsmasq.pid --except-interface=lo "
        "--no-ping --interface=br0 --quiet-dhcp --quiet-dhcp6 --quiet-ra --listen-address=10.0.0.1 --dhcp-no-override "
        "--dhcp-authoritative --dhcp-leasefile=/d/networks/br0/dnsmasq.leases "
        "--dhcp-hostsdir=/d/networks/br0/dnsmasq.hosts --dhcp-range 10.0.0.2,10.0.0.254,1h "
        "-s lxd -S /lxd/ --addn-hosts=/d/networks/br0/dnsmasq.aliases/hosts "
        "--servers-file=/d/networks/br0/dnsmasq.aliases/servers "
        "--interface-name=_gateway.lxd,br0 --conf-file=/d/networks/br0/dnsmasq.raw -u "
    )


def test_dhcp_ranges_gateway_and_expiry_are_applied() -> None:
    line = words(
        ipv4__address="10.0.0.1/24", ipv4__dhcp__ranges="10.0.0.5-10.0.0.9, 10.0.0.20-10.0.0.30",
        ipv4__dhcp__gateway="10.0.0.2", ipv4__dhcp__expiry="2m", dns__mode="none",
    )  # fmt: skip
    assert "--dhcp-option=3,10.0.0.2 --dhcp-range 10.0.0.5,10.0.0.9,2m --dhcp-range 10.0.0.20,10.0.0.30,2m" in line
    assert "-S /lxd/" not in line


def test_ipv6_is_stateless_by_default() -> None:
    assert "--enable-ra" in words(ipv6__address="fd42::1/64")
    assert "--dhcp-range ::,constructor:br0,ra-stateless,ra-names" in words(ipv6__address="fd42::1/64")
    assert "--dhcp-range ::,constructor:br0,ra-only" in words(ipv6__address="fd42::1/64", ipv6__dhcp="false")
    assert "--dhcp-range fd42::2,fd42::ffff:ffff:ffff:ffff,64,1h" in words(
        ipv6__address="fd42::1/64", ipv6__dhcp__stateful="true"
    )
    assert words(ipv4__address="10.0.0.1/24", ipv6__address="fd42::1/64").count("--dhcp-authoritative") == 1


def test_hosts_file_per_container_has_line_per_nic() -> None:
    hosts = [
        StaticLease("c1", "00:16:3e:00:00:01", "10.0.0.5", "fd42::5"),
        StaticLease("c1", "00:16:3e:00:00:02", "10.0.0.6"),
        StaticLease("c3", "00:16:3e:00:00:03"),
    ]
    assert host_files({}, hosts) == {
        "c1": "00:16:3e:00:00:01,10.0.0.5,[fd42::5],c1\n00:16:3e:00:00:02,10.0.0.6,c1\n",
        "c3": "00:16:3e:00:00:03,c3\n",
    }
    assert host_files({"dns.mode": "dynamic"}, hosts[2:]) == {}


def test_ipv4_and_ipv6_leases_are_parsed(tmp_path: Path) -> None:
    (tmp_path / "dnsmasq.leases").write_text(
        "1700000000 00:16:3e:00:00:01 10.0.0.5 c1 01:00:16:3e:00:00:01\n"
        "duid 00:01:00:01:2c\n"
        "1700000000 1234567 fd42::5 * 00:01:00:01:2c:aa:bb:cc:00:16:3e:00:00:01\n"
    )
    assert [(lease.hwaddr, lease.address, lease.hostname) for lease in leases.read(tmp_path)] == [
        ("00:16:3e:00:00:01", "10.0.0.5", "c1"),
        ("00:16:3e:00:00:01", "fd42::5", "*"),
    ]
    leases.drop(tmp_path, {"00:16:3e:00:00:01"})
    assert (tmp_path / "dnsmasq.leases").read_text() == "duid 00:01:00:01:2c\n"


def test_firewall_rules_follow_network_config() -> None:
    assert ruleset("br0", {}) == ""
    assert 'meta nfproto ipv4 iifname "br0" udp dport 67 accept' in ruleset("br0", V4)
    assert 'meta nfproto ipv6 oifname "br0" udp sport 547 accept' in ruleset("br0", V6)
    assert 'meta nfproto ipv4 iifname "br0" accept' in ruleset("br0", V4)
    assert 'meta nfproto ipv4 iifname "br0" reject' in ruleset("br0", V4 | {"ipv4.routing": "false"})
    assert "masquerade" not in ruleset("br0", V4)


def test_nat_is_kept_when_firewall_is_disabled() -> None:
    rules = ruleset("br0", V4 | {"ipv4.nat": "true", "ipv4.firewall": "false"})
    assert "ip saddr 10.0.0.0/24 ip daddr != 10.0.0.0/24 masquerade" in rules
    assert "accept\n" not in rules and "priority srcnat - 1" in rules
    assert "priority srcnat + 1" in ruleset("br0", V4 | {"ipv4.nat": "true", "ipv4.nat.order": "after"})
