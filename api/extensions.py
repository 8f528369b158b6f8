"""The LXD API extensions that this server advertises, in LXD's order.

`scripts/check` verifies that each is covered by a test marked with `pytest.mark.extension`.
"""

from typing import Literal

import msgspec

State = Literal["proven", "part", "absent"]


class Extension(msgspec.Struct, frozen=True):
    """An LXD API extension and its implementation state.

    `proven` means covered by a marked end-to-end test. `part` means incomplete, as described in `gaps`, but advertised
    because `lxc` would otherwise disable a whole subcommand. `absent` means not advertised.
    """

    name: str
    state: State = "absent"
    gaps: str = ""


BASELINE = (
    Extension("storage_zfs_remove_snapshots", "proven"),
    Extension("container_host_shutdown_timeout", "proven"),
    Extension("container_stop_priority", "proven"),
    Extension("container_syscall_filtering", "proven"),
    Extension("auth_pki", "proven"),
    Extension("container_last_used_at", "proven"),
    Extension("etag", "proven"),
    Extension("patch", "proven"),
    Extension("usb_devices", "proven"),
    Extension("https_allowed_credentials", "proven"),
    Extension("image_compression_algorithm", "proven"),
    Extension("directory_manipulation", "proven"),
    Extension("container_cpu_time", "proven"),
    Extension("storage_zfs_use_refquota", "proven"),
    Extension("storage_lvm_mount_options", "proven"),
    Extension("network", "proven"),
    Extension("profile_usedby", "proven"),
    Extension("container_push", "proven"),
    Extension("container_exec_recording", "proven"),
    Extension("certificate_update", "proven"),
    Extension("container_exec_signal_handling", "proven"),
    Extension("gpu_devices", "proven"),
    Extension("container_image_properties", "proven"),
    Extension("migration_progress", "proven"),
    Extension("id_map", "proven"),
    Extension("network_firewall_filtering", "proven"),
    Extension("network_routes", "proven"),
    Extension("storage", "proven"),
    Extension("file_delete", "proven"),
    Extension("file_append", "proven"),
    Extension("network_dhcp_expiry", "proven"),
    Extension("storage_lvm_vg_rename", "proven"),
    Extension("storage_lvm_thinpool_rename", "proven"),
    Extension("network_vlan", "proven"),
    Extension("image_create_aliases", "proven"),
    Extension("container_stateless_copy", "proven"),
    Extension("container_only_migration", "proven"),
    Extension("storage_zfs_clone_copy", "proven"),
    Extension("unix_device_rename", "proven"),
    Extension("storage_rsync_bwlimit", "proven"),
    Extension("network_vxlan_interface", "proven"),
    Extension("storage_btrfs_mount_options", "proven"),
    Extension("entity_description", "proven"),
    Extension("image_force_refresh", "proven"),
    Extension("storage_lvm_lv_resizing", "proven"),
    Extension("id_map_base", "proven"),
    Extension("file_symlinks", "proven"),
    Extension("container_push_target", "proven"),
    Extension("network_vlan_physical", "proven"),
    Extension("storage_images_delete", "proven"),
    Extension("container_edit_metadata", "proven"),
    Extension("container_snapshot_stateful_migration", "proven"),
    Extension("storage_driver_ceph", "proven"),
    Extension("storage_ceph_user_name", "proven"),
    Extension("resource_limits", "proven"),
    Extension("storage_volatile_initial_source", "proven"),
    Extension("storage_ceph_force_osd_reuse", "proven"),
    Extension("storage_block_filesystem_btrfs", "proven"),
    Extension("resources", "proven"),
    Extension("kernel_limits", "proven"),
    Extension("storage_api_volume_rename", "proven"),
    Extension("macaroon_authentication", "proven"),
    Extension("network_sriov", "proven"),
    Extension("console", "proven"),
    Extension("restrict_devlxd", "proven"),
    Extension("migration_pre_copy", "proven"),
    Extension("infiniband", "proven"),
    Extension("maas_network", "proven"),
    Extension("devlxd_events", "proven"),
    Extension("proxy", "proven"),
    Extension("network_dhcp_gateway", "proven"),
    Extension("file_get_symlink", "proven"),
    Extension("network_leases", "proven"),
    Extension("unix_device_hotplug", "proven"),
    Extension("storage_api_local_volume_handling", "proven"),
    Extension("operation_description", "proven"),
    Extension("clustering", "proven"),
    Extension("event_lifecycle", "proven"),
    Extension("storage_api_remote_volume_handling", "proven"),
    Extension("nvidia_runtime", "proven"),
    Extension("container_mount_propagation", "proven"),
    Extension("container_backup", "proven"),
    Extension("devlxd_images", "proven"),
    Extension("container_local_cross_pool_handling", "proven"),
    Extension("proxy_unix", "proven"),
    Extension("proxy_udp", "proven"),
    Extension("clustering_join", "proven"),
    Extension("proxy_tcp_udp_multi_port_handling", "proven"),
    Extension("network_state", "proven"),
    Extension("proxy_unix_dac_properties", "proven"),
    Extension("container_protection_delete", "proven"),
    Extension("unix_priv_drop", "proven"),
    Extension("pprof_http", "proven"),
)
"""The baseline of 93 API extensions, in the order in which LXD lists them."""
ADDITIONAL = (
    # Current clients require it for every form of `lxc list`.
    Extension("api_filtering", "proven"),
    # Lets `lxc list` make one request instead of three per container.
    Extension("container_full", "proven"),
    # `lxc export --compression`: zstd takes a fraction of xz's time.
    Extension("backup_compression", "proven"),
    Extension("backup_compression_algorithm", "proven"),
    # `lxc import FILE NAME --storage POOL`: inspect a backup next to its original container.
    Extension("container_backup_override_pool", "proven"),
    Extension("backup_override_name", "proven"),
    # Required by `lxc cluster update-certificate`.
    Extension("clustering_update_cert", "proven"),
    # Current LXD's names for the `macaroon_authentication` settings, plus further settings.
    Extension("candid_authentication", "proven"),
    Extension("candid_config", "proven"),
    Extension("candid_config_key", "proven"),
    # Current pylxd, lxc and Terraform use only /1.0/instances.
    Extension("instances", "proven"),
    Extension("container_exec_user_group_cwd", "proven"),
    # Without it, `lxc copy` of a running container in a cluster needs a live migration or --stateless.
    Extension("cluster_internal_copy", "proven"),
    # Without it `lxc move NAME --storage POOL` tries to copy a container to its own name.
    Extension("instance_pool_move", "proven"),
    Extension("images_push_relay", "proven"),
    Extension("proxy_nat", "proven"),
    # `lxc storage volume snapshot`, `restore`, `info`, and `copy` with --volume-only or --refresh.
    Extension("storage_api_volume_snapshots", "proven"),
    Extension("storage_api_remote_volume_snapshots", "proven"),
    Extension("storage_api_remote_volume_snapshot_copy", "proven"),
    Extension("custom_volume_snapshot_expiry", "proven"),
    Extension("storage_volume_state", "proven"),
    Extension("custom_volume_refresh", "proven"),
    Extension("storage_pool_loop_resize", "proven"),
    Extension("storage_shifted", "proven"),
    Extension("custom_block_volumes", "proven"),
    Extension("linux_sysctl", "proven"),
    Extension("container_nic_ipfilter", "proven"),
    Extension("snapshot_scheduling", "proven"),
    Extension("snapshot_schedule_aliases", "proven"),
    Extension("instance_snapshot_never", "proven"),
    Extension("snapshot_expiry", "proven"),
    Extension("snapshot_expiry_creation", "proven"),
    Extension("cloud_init", "proven"),
)
EXTENSIONS = (*BASELINE, *ADDITIONAL)
ADVERTISED = [one.name for one in EXTENSIONS if one.state != "absent"]
"""The value of `api_extensions` in GET /1.0."""
