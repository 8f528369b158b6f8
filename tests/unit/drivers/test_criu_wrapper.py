"""The wrapper that corrects the arguments that liblxc passes to CRIU."""

from lxdnode.drivers.lxc.criu.wrapper import Settings, correct_arguments


def test_restore_cgroup_and_external_arguments_are_rewritten() -> None:
    settings = Settings({"veth[eth0]:": "netdev[eth0]:in1", "console:": "console:/dev/pts/3"}, ["--inherit-fd", "x"])
    asked = ["restore", "--cgroup-root", "cpu:/c", "--cgroup-root", "pids,io:/c", "-v4", "/c", "-v4"]
    asked += ["--external", "veth[eth0]:veth1@br0", "--ext-mount-map", "console:", "--external", "veth[eth1]:v"]
    assert correct_arguments(asked, settings) == [
        *["restore", "-v4", "-v4", "--external", "netdev[eth0]:in1", "--ext-mount-map", "console:/dev/pts/3"],
        *["--external", "veth[eth1]:v", "--cgroup-root", "/c", "--mntns-compat-mode", "--inherit-fd", "x"],
    ]


def test_version_query_is_passed_through() -> None:
    assert correct_arguments(["--version"], Settings({}, ["--inherit-fd", "x"])) == ["--version"]
