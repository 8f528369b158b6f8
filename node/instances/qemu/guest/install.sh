#!/bin/sh
# Makes a guest with systemd load the host's agent at each boot. Images published for LXD or Incus already do.
#   install.sh [ROOT]
set -eu
cd "${1:-/}"
[ -e lib/systemd/systemd ] || { echo "Cannot install the agent's loader: this guest has no systemd" >&2; exit 1; }
mkdir -p usr/local/sbin etc/systemd/system/sysinit.target.wants

cat > usr/local/sbin/load-lxd-agent <<'EOT'
#!/bin/sh -e
# Copies the agent, because a guest that has a 9p share mounted cannot be migrated.
mkdir -p /run/lxd_agent /run/lxd_config
mountpoint -q /run/lxd_agent || mount -t tmpfs -o mode=700,size=50M tmpfs /run/lxd_agent
modprobe vmw_vsock_virtio_transport || true
modprobe 9pnet_virtio || true
mount -t 9p -o ro,access=0,trans=virtio,msize=512000 config /run/lxd_config || mount -o ro -L incus-agent /run/lxd_config
cp -R /run/lxd_config/* /run/lxd_agent
umount /run/lxd_config
EOT
chmod 755 usr/local/sbin/load-lxd-agent

cat > etc/systemd/system/lxd-agent.service <<'EOT'
[Unit]
Description=Agent of the virtual machine's host
DefaultDependencies=no
After=systemd-remount-fs.service systemd-udev-trigger.service
Before=cloud-init-local.service

[Service]
Type=notify
NotifyAccess=all
TimeoutStartSec=600
WorkingDirectory=-/run/lxd_agent
ExecStartPre=/usr/local/sbin/load-lxd-agent
ExecStart=/run/lxd_agent/lxd-agent
Restart=on-failure
RestartSec=5
EOT
ln -sf ../lxd-agent.service etc/systemd/system/sysinit.target.wants/
echo "The agent starts at the next boot, or with: systemctl start lxd-agent"
