#!/bin/sh
# Installs /var/tmp/zfs.tar on a lab host, and creates two disks for a mirror.
set -e
if [ ! -d /sys/module/zfs ]; then
    tar -xf /var/tmp/zfs.tar -C / --keep-directory-symlink --no-overwrite-dir
    depmod
    sed -i 's#"r|^/dev/rbd|"#&, "r|^/dev/zd|"#' /etc/lvm/lvmlocal.conf
    udevadm control --reload
    modprobe zfs
    cat >/etc/systemd/system/lab-zfs.service <<'UNIT'
[Unit]
After=drover-lab-host.service
Before=zfs-import-cache.service
DefaultDependencies=no
[Service]
Type=oneshot
ExecStart=-lvchange --activate y drover/zfs0 drover/zfs1
[Install]
WantedBy=multi-user.target
UNIT
    # As the package's installation does.
    zgenhostid -f
    systemctl enable --quiet --no-reload lab-zfs.service zfs-load-module.service zfs-import-cache.service \
        zfs-import.target zfs-mount.service zfs.target
fi
for disk in zfs0 zfs1; do
    [ -e /dev/drover/$disk ] || lvcreate --quiet --thin --virtualsize 4g --name $disk drover/thin
done
