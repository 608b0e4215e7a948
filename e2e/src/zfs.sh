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
Before=drover-agent.service
[Service]
Type=oneshot
ExecStart=modprobe zfs
ExecStart=-lvchange --activate y drover/zfs0 drover/zfs1
ExecStart=-zpool import -f -a -d /dev/drover/zfs0 -d /dev/drover/zfs1
[Install]
WantedBy=multi-user.target
UNIT
    systemctl enable --quiet --no-reload lab-zfs.service
fi
for disk in zfs0 zfs1; do
    [ -e /dev/drover/$disk ] || lvcreate --quiet --thin --virtualsize 4g --name $disk drover/thin
done
