//! Gives lab hosts a ZFS mirror, whose two disks are thin volumes.

use crate::{Cluster, Lab, Result, image, pools};

/// The ZFS pool's ID on every host. It sorts after the LVM pool, which remains the default.
pub const POOL: &str = "zfs";
/// The ZFS pool's specification.
pub const SPEC: &str = "zfs:tank/drover";
/// The dataset that holds the zvols.
pub const DATASET: &str = "tank/drover";
/// The zpool.
pub const ZPOOL: &str = "tank";
/// The halves of the mirror, of 4 GiB each.
pub const DISKS: [&str; 2] = ["/dev/drover/zfs0", "/dev/drover/zfs1"];

/// Installs ZFS and Drover's udev rules, and creates the blank [`DISKS`].
pub fn install(lab: &Lab, hosts: &[&str]) -> Result<()> {
    let archive = image::ensure_zfs()?;
    let source = crate::paths::source_dir()?;
    for host in hosts {
        let ssh = lab.ssh(host)?;
        ssh.push(&archive, "/var/tmp/zfs.tar")?;
        ssh.push(&source.join("node-agent/59-drover.rules"), "/etc/udev/rules.d")?;
    }
    pools::on_hosts(lab, hosts, include_str!("zfs.sh"))
}

/// Installs ZFS, and creates the mirror and the dataset. A host imports them when it boots.
pub fn create(lab: &Lab, hosts: &[&str]) -> Result<()> {
    install(lab, hosts)?;
    let script = format!(
        "zpool list {ZPOOL} || zpool create -o ashift=12 -O compression=lz4 -m none {ZPOOL} mirror {}; \
         zfs create -p {DATASET} && sync",
        DISKS.join(" ")
    );
    pools::on_hosts(lab, hosts, &script)
}

/// Destroys the mirror and its disks.
pub fn destroy(lab: &Lab, hosts: &[&str]) -> Result<()> {
    let script =
        format!("zpool destroy {ZPOOL} && udevadm settle && lvremove -y {}", DISKS.join(" "));
    pools::on_hosts(lab, hosts, &script)
}

/// Creates the pool on these hosts, and waits until their agents report it as ready.
pub fn add_pool(cluster: &Cluster, hosts: &[&str]) -> Result<()> {
    create(cluster.lab(), hosts)?;
    // The mirror is too small to allocate a VPS with its snapshots, rescue disk and backup.
    pools::add_to(cluster, hosts, POOL, &format!("{SPEC},overcommit=3"))
}

/// Removes the pool from the agents, and destroys it.
pub fn remove_pool(cluster: &Cluster, hosts: &[&str]) -> Result<()> {
    pools::remove(cluster, POOL)?;
    destroy(cluster.lab(), hosts)
}

/// The full names of a host's zvols and ZFS snapshots.
pub fn datasets(lab: &Lab, host: &str) -> Result<Vec<String>> {
    let list = format!("zfs list -H -o name -t volume,snapshot -r {DATASET}");
    Ok(lab.ssh(host)?.run(&list)?.lines().map(str::to_owned).collect())
}
