"""The LXD API extensions that this server advertises, in LXD's order.

`scripts/check` verifies that each has a test marked with `pytest.mark.extension`, and reports where that test passed.
"""

from typing import Literal

import msgspec

State = Literal["full", "part", "absent"]


class Extension(msgspec.Struct, frozen=True):
    """An LXD API extension and its implementation state.

    `full` means completely implemented. `part` means incomplete, as described in `gaps`, but advertised
    because `lxc` would otherwise disable a whole subcommand. `absent` means not advertised.
    """

    name: str
    state: State = "absent"
    gaps: str = ""


BASELINE = (
    Extension("storage_zfs_remove_snapshots", "full"),
    Extension("container_host_shutdown_timeout", "full"),
    Extension("container_stop_priority", "full"),
    Extension("container_syscall_filtering", "full"),
    Extension("auth_pki", "full"),
    Extension("container_last_used_at", "full"),
    Extension("etag", "full"),
    Extension("patch", "full"),
    Extension("usb_devices", "full"),
    Extension("https_allowed_credentials", "full"),
    Extension("image_compression_algorithm", "full"),
    Extension("directory_manipulation", "full"),
    Extension("container_cpu_time", "full"),
    Extension("storage_zfs_use_refquota", "full"),
    Extension("storage_lvm_mount_options", "full"),
    Extension("network", "full"),
    Extension("profile_usedby", "full"),
    Extension("container_push", "full"),
    Extension("container_exec_recording", "full"),
    Extension("certificate_update", "full"),
    Extension("container_exec_signal_handling", "full"),
    Extension("gpu_devices", "full"),
    Extension("container_image_properties", "full"),
    Extension("migration_progress", "full"),
    Extension("id_map", "full"),
    Extension("network_firewall_filtering", "full"),
    Extension("network_routes", "full"),
    Extension("storage", "full"),
    Extension("file_delete", "full"),
    Extension("file_append", "full"),
    Extension("network_dhcp_expiry", "full"),
    Extension("storage_lvm_vg_rename", "full"),
    Extension("storage_lvm_thinpool_rename", "full"),
    Extension("network_vlan", "full"),
    Extension("image_create_aliases", "full"),
    Extension("container_stateless_copy", "full"),
    Extension("container_only_migration", "full"),
    Extension("storage_zfs_clone_copy", "full"),
    Extension("unix_device_rename", "full"),
    Extension("storage_rsync_bwlimit", "full"),
    Extension("network_vxlan_interface", "full"),
    Extension("storage_btrfs_mount_options", "full"),
    Extension("entity_description", "full"),
    Extension("image_force_refresh", "full"),
    Extension("storage_lvm_lv_resizing", "full"),
    Extension("id_map_base", "full"),
    Extension("file_symlinks", "full"),
    Extension("container_push_target", "full"),
    Extension("network_vlan_physical", "full"),
    Extension("storage_images_delete", "full"),
    Extension("container_edit_metadata", "full"),
    Extension("container_snapshot_stateful_migration", "full"),
    Extension("storage_driver_ceph", "full"),
    Extension("storage_ceph_user_name", "full"),
    Extension("resource_limits", "full"),
    Extension("storage_volatile_initial_source", "full"),
    Extension("storage_ceph_force_osd_reuse", "full"),
    Extension("storage_block_filesystem_btrfs", "full"),
    Extension("resources", "full"),
    Extension("kernel_limits", "full"),
    Extension("storage_api_volume_rename", "full"),
    Extension("macaroon_authentication", "full"),
    Extension("network_sriov", "full"),
    Extension("console", "full"),
    Extension("restrict_devlxd", "full"),
    Extension("migration_pre_copy", "full"),
    Extension("infiniband", "full"),
    Extension("maas_network", "full"),
    Extension("devlxd_events", "full"),
    Extension("proxy", "full"),
    Extension("network_dhcp_gateway", "full"),
    Extension("file_get_symlink", "full"),
    Extension("network_leases", "full"),
    Extension("unix_device_hotplug", "full"),
    Extension("storage_api_local_volume_handling", "full"),
    Extension("operation_description", "full"),
    Extension("clustering", "full"),
    Extension("event_lifecycle", "full"),
    Extension("storage_api_remote_volume_handling", "full"),
    Extension("nvidia_runtime", "full"),
    Extension("container_mount_propagation", "full"),
    Extension("container_backup", "full"),
    Extension("devlxd_images", "full"),
    Extension("container_local_cross_pool_handling", "full"),
    Extension("proxy_unix", "full"),
    Extension("proxy_udp", "full"),
    Extension("clustering_join", "full"),
    Extension("proxy_tcp_udp_multi_port_handling", "full"),
    Extension("network_state", "full"),
    Extension("proxy_unix_dac_properties", "full"),
    Extension("container_protection_delete", "full"),
    Extension("unix_priv_drop", "full"),
    Extension("pprof_http", "full"),
)
"""The baseline of 93 API extensions, in the order in which LXD lists them."""
ADDITIONAL = (
    # Current clients require it for every form of `lxc list`.
    Extension("api_filtering", "full"),
    # Lets `lxc list` make one request instead of three per container.
    Extension("container_full", "full"),
    # `lxc info --resources`, and the host's description in `lxc info`.
    Extension("resources_cpu_socket", "full"),
    Extension("resources_gpu", "full"),
    Extension("resources_numa", "full"),
    Extension("kernel_features", "full"),
    Extension("lxc_features", "full"),
    Extension("resources_v2", "full"),
    Extension("resources_infiniband", "full"),
    Extension("resources_disk_sata", "full"),
    Extension("resources_network_firmware", "full"),
    Extension("resources_disk_id", "full"),
    Extension("resources_usb_pci", "full"),
    Extension("resources_cpu_threads_numa", "full"),
    Extension("resources_cpu_core_die", "full"),
    Extension("api_os", "full"),
    Extension("resources_system", "full"),
    Extension("resources_pci_iommu", "full"),
    Extension("resources_network_usb", "full"),
    Extension("resources_disk_address", "full"),
    Extension("server_instance_driver_operational", "full"),
    Extension("resources_gpu_usb", "full"),
    Extension("warnings", "full"),
    # `lxc export --compression`: zstd takes a fraction of xz's time.
    Extension("backup_compression", "full"),
    Extension("backup_compression_algorithm", "full"),
    # `lxc import FILE NAME --storage POOL`: inspect a backup next to its original container.
    Extension("container_backup_override_pool", "full"),
    Extension("backup_override_name", "full"),
    # Required by `lxc cluster update-certificate`.
    Extension("clustering_update_cert", "full"),
    # Current LXD's names for the `macaroon_authentication` settings, plus further settings.
    Extension("candid_authentication", "full"),
    Extension("candid_config", "full"),
    Extension("candid_config_key", "full"),
    # Current pylxd, lxc and Terraform use only /1.0/instances.
    Extension("instances", "full"),
    Extension("container_exec_user_group_cwd", "full"),
    # Without it, `lxc copy` of a running container in a cluster needs a live migration or --stateless.
    Extension("cluster_internal_copy", "full"),
    # Without it `lxc move NAME --storage POOL` tries to copy a container to its own name.
    Extension("instance_pool_move", "full"),
    Extension("images_push_relay", "full"),
    Extension("proxy_nat", "full"),
    # `lxc storage volume snapshot`, `restore`, `info`, and `copy` with --volume-only or --refresh.
    Extension("storage_api_volume_snapshots", "full"),
    Extension("storage_api_remote_volume_snapshots", "full"),
    Extension("storage_api_remote_volume_snapshot_copy", "full"),
    Extension("custom_volume_snapshot_expiry", "full"),
    Extension("storage_volume_state", "full"),
    Extension("custom_volume_refresh", "full"),
    Extension("storage_pool_loop_resize", "full"),
    Extension("storage_shifted", "full"),
    Extension("custom_block_volumes", "full"),
    Extension("linux_sysctl", "full"),
    Extension("container_nic_ipfilter", "full"),
    Extension("snapshot_scheduling", "full"),
    Extension("snapshot_schedule_aliases", "full"),
    Extension("instance_snapshot_never", "full"),
    Extension("snapshot_expiry", "full"),
    Extension("snapshot_expiry_creation", "full"),
    Extension("cloud_init", "full"),
    Extension("event_location", "full"),
    Extension("event_lifecycle_requestor_address", "full"),
    Extension("network_counters_errors_dropped", "full"),
    Extension("metrics", "full"),
    Extension("metrics_cpu_seconds", "full"),
    Extension("metrics_authentication", "full"),
    Extension("metadata_configuration", "full"),
    Extension("init_preseed", "full"),
    Extension("projects", "full"),
    Extension("container_copy_project", "full"),
    Extension("storage_api_project", "full"),
    Extension("image_source_project", "full"),
    Extension("instance_project_move", "full"),
    Extension("storage_volume_project_move", "full"),
    Extension("instance_all_projects", "full"),
    Extension("event_project", "full"),
    Extension("storage_volumes_all_projects", "full"),
    Extension("images_target_project", "full"),
    Extension("certificate_token", "full"),
    Extension("remote_token_expiry", "full"),
    Extension("trust_ca_certificates", "full"),
    Extension("server_trusted_proxy", "full"),
)
EXTENSIONS = (*BASELINE, *ADDITIONAL)
ADVERTISED = [extension.name for extension in EXTENSIONS if extension.state != "absent"]
"""The value of `api_extensions` in GET /1.0."""
