"""Every way of making `copy` from the instance or custom volume `original` and its snapshot `old`."""

from tests.harness.copy_site import SIZE_MIB, Way

_COPY = "copy original copy --target m1"
_NO_WAIT = "-c boot.host_shutdown_timeout=0"
_OUTDATED = "copy original/old copy --target m1"
_BACKUP = "lxd-node backup run"
_RESTORE = "lxd-node backup restore --name copy"
_INIT = f"init published copy --target m1 -s main -d root,size={SIZE_MIB}MiB; image delete published"
_TRASH_ON = "lxc config set trash.retention 1d"
_UNDELETE = "lxc config unset trash.retention; lxd-node trash restore interim copy"
INSTANCE_WAYS = {
    "copy": Way(_COPY),
    "copy-running": Way(f"start original; {_COPY}; stop -f original"),
    "copy-without-snapshots": Way(f"{_COPY} --instance-only", holds="current"),
    "copy-snapshot": Way(_OUTDATED, holds="old"),
    "copy-to-idmap": Way(f"{_COPY} -c security.idmap.isolated=true"),
    "copy-to-pool": Way(f"{_COPY} -s second", pool="second"),
    "copy-to-project": Way(f"{_COPY} --target-project tenant", project="tenant"),
    "copy-to-member": Way("copy original copy --target m2", host="m2"),
    "rename": Way("copy original interim --target m1; move interim copy"),
    "undelete": Way(f"copy original interim --target m1; {_TRASH_ON}; delete interim; {_UNDELETE}"),
    "move-to-pool": Way(f"{_COPY}; move copy -s second", pool="second"),
    "move-from-driver": Way(f"{_COPY} -s foreign; move copy -s main"),
    "move-to-project": Way(f"{_COPY}; move copy copy --target-project tenant", project="tenant"),
    "move-to-member": Way(f"{_COPY}; move copy --target m2", host="m2"),
    "move-and-return": Way(f"{_COPY}; move copy --target m2; move copy --target m1"),
    "move-running-and-return": Way(
        f"{_COPY} {_NO_WAIT}; start copy; move copy --target m2 --stateless; move copy --target m1 --stateless; "
        "stop -f copy"
    ),
    "pull": Way("copy near:original far:copy --mode pull", host="far"),
    "push": Way("copy near:original far:copy --mode push", host="far"),
    "relay": Way("copy near:original far:copy --mode relay", host="far"),
    "pull-snapshot": Way("copy near:original/old far:copy", host="far", holds="old"),
    "move-to-server-from-driver": Way(f"{_COPY} -s foreign; move near:copy far:copy -s main", host="far"),
    "refresh": Way(f"{_OUTDATED}; copy original copy --refresh"),
    "refresh-member": Way("copy original/old copy --target m2; copy original copy --refresh", host="m2"),
    "refresh-server": Way("copy near:original/old far:copy; copy near:original far:copy --refresh", host="far"),
    "export": Way("export original FILE; import FILE copy"),
    "export-optimized": Way("export original FILE --optimized-storage; import far: FILE copy", host="far"),
    "offsite": Way(f"start original; {_BACKUP} original; stop -f original; {_RESTORE} original", holds="current"),
    "offsite-in-place": Way(f"{_OUTDATED}; {_BACKUP} original; {_RESTORE} original --replace", holds="current"),
    "publish": Way(f"publish original --alias published; {_INIT}", holds="current"),
    "publish-snapshot": Way(f"publish original/old --alias published; {_INIT}", holds="old"),
}

_TO_M2 = "--target m1 --destination-target m2"
_INTERIM = "copy main/original main/interim"
_TO_FAR = "copy near:main/original far:main/copy"
_CARRIER = f"copy main/original main/copy; lxc init busybox carrier --target m1 {_NO_WAIT}; attach main copy carrier /d"
VOLUME_WAYS = {
    "copy": Way("copy main/original main/copy"),
    "copy-without-snapshots": Way("copy main/original main/copy --volume-only", holds="current"),
    "copy-snapshot": Way("copy main/original/old main/copy", holds="old"),
    "copy-to-pool": Way("copy main/original second/copy", pool="second"),
    "copy-to-project": Way("copy main/original main/copy --target-project tenant", project="tenant"),
    "copy-to-member": Way(f"copy main/original main/copy {_TO_M2}", host="m2"),
    "rename": Way(f"{_INTERIM}; rename main interim copy"),
    "undelete": Way(f"{_INTERIM}; {_TRASH_ON}; delete main interim; {_UNDELETE}"),
    "move-to-pool": Way(f"{_INTERIM}; move main/interim second/copy", pool="second"),
    "move-from-driver": Way("copy main/original foreign/interim; move foreign/interim main/copy"),
    "move-to-project": Way(f"{_INTERIM}; move main/interim main/copy --target-project tenant", project="tenant"),
    "move-to-member": Way(f"{_INTERIM}; move main/interim second/copy {_TO_M2}", host="m2", pool="second"),
    # A volume on shared storage is mounted on the target only when it is used there.
    "move-with-instance": Way(
        f"{_CARRIER}; lxc move carrier --target m2; lxc start carrier; lxc delete -f carrier", host="m2"
    ),
    "move-running-and-return": Way(
        f"{_CARRIER}; lxc start carrier; lxc move carrier --target m2; lxc move carrier --target m1; "
        "lxc delete -f carrier"
    ),
    "pull": Way(f"{_TO_FAR} --mode pull", host="far"),
    "push": Way(f"{_TO_FAR} --mode push", host="far"),
    "relay": Way(f"{_TO_FAR} --mode relay", host="far"),
    "move-to-server": Way(f"{_INTERIM}; move near:main/interim far:main/copy", host="far"),
    "refresh": Way("copy main/original/old main/copy; copy main/original main/copy --refresh"),
    "refresh-server": Way(f"copy near:main/original/old far:main/copy; {_TO_FAR} --refresh", host="far"),
    "export": Way("export main original FILE; import main FILE copy"),
    "export-optimized": Way("export main original FILE --optimized-storage; import far:main FILE copy", host="far"),
    "offsite": Way(f"{_BACKUP} main/original; {_RESTORE} main/original --target m2", host="m2", holds="current"),
    "offsite-in-place": Way(
        f"copy main/original/old main/copy; {_BACKUP} main/original; {_RESTORE} main/original --replace",
        holds="current",
    ),
    "offsite-files": Way(
        f"create main copy size={SIZE_MIB}MiB --target m1; {_BACKUP} main/original; {_RESTORE} main/original --file /",
        holds="current",
    ),
}
"""The commands follow `lxc storage volume`, unless they start with `lxc` or `lxd-node`."""
