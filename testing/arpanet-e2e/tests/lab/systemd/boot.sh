#!/bin/sh
# Runs a machine until it powers off or reboots. Needs a mount namespace of its own, and the bridge br0.
set -eu
rootfs=$1 disk=$2 name=$3 cgroup=$4

mkdir -p "$cgroup" "$disk/work" "$disk/root" "$disk/docker"
echo $$ >"$cgroup/cgroup.procs"
mount -t overlay overlay -o "lowerdir=$rootfs,upperdir=$disk/upper,workdir=$disk/work" "$disk/root"
umount --lazy /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs tmpfs /run

export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 SYSTEMD_NSPAWN_USE_CGNS=1 SYSTEMD_NSPAWN_API_VFS_WRITABLE=yes SYSTEMD_SECCOMP=0
exec systemd-nspawn --quiet --boot --register=no --keep-unit --machine="$name" --directory="$disk/root" --network-bridge=br0 \
    --capability=all --drop-capability=CAP_SYS_TIME,CAP_SYS_MODULE --private-users=no --resolv-conf=off --timezone=off \
    --link-journal=no --bind=/dev/net/tun --bind="$disk/docker:/var/lib/docker" --bind-ro="$disk/../release:/release" --console=pipe
