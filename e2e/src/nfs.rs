//! A shared pool, exported by the first host over NFS 4.2. That host also mounts it, so that all
//! locks go through the NFS server.

use crate::cluster::Cluster;
use crate::{Error, Lab, Result, pools};

/// The pool's ID on every host.
pub const POOL: &str = "nfs";
/// The pool's mount point.
pub const MOUNT: &str = "/mnt/drover-shared";
const EXPORT: &str = "/srv/drover-shared";

/// Exports the directory, mounts it on every host, and adds it to the agents' pools.
pub fn start(cluster: &Cluster) -> Result<()> {
    let lab = cluster.lab();
    let hosts = lab.hosts()?;
    // Use the minimum lease time, so that dead clients expire quickly. End the grace period at
    // once, because there is no earlier state to reclaim.
    let serve = format!(
        "set -e; modprobe nfsd; \
         mountpoint -q /proc/fs/nfsd || mount -t nfsd nfsd /proc/fs/nfsd; \
         mkdir -p /var/lib/nfs/v4recovery {EXPORT}; \
         [ -s {EXPORT}/drover-pool ] || cat /proc/sys/kernel/random/uuid > {EXPORT}/drover-pool; \
         pgrep -x rpc.mountd >/dev/null || rpc.mountd -N 2 -N 3; \
         exportfs -o rw,no_root_squash,fsid=0,no_subtree_check,insecure 10.77.0.0/24:{EXPORT}; \
         rpc.nfsd -N 3 --lease-time 10 --grace-time 10 4; echo Y > /proc/fs/nfsd/v4_end_grace"
    );
    let server = hosts.first().ok_or_else(|| Error::other("the lab has no hosts"))?;
    lab.ssh(server)?.run(&serve)?;
    hosts.iter().try_for_each(|host| mount(lab, host))?;
    // The server's operating system takes much of the small filesystem.
    pools::add(cluster, POOL, &format!("shared:{MOUNT},overcommit=3"))
}

/// Mounts the pool on one host.
pub fn mount(lab: &Lab, host: &str) -> Result<()> {
    let hosts = lab.hosts()?;
    let server = hosts.first().ok_or_else(|| Error::other("the lab has no hosts"))?;
    let address = lab.ssh(server)?.address;
    let mount = format!(
        "mkdir -p {MOUNT}; mountpoint -q {MOUNT} || mount -t nfs4 -o vers=4.2,hard {address}:/ \
         {MOUNT}"
    );
    lab.ssh(host)?.run(&mount).map(|_| ())
}

/// Removes the pool from all hosts, keeping the directory's contents.
pub fn end(cluster: &Cluster) -> Result<()> {
    pools::remove(cluster, POOL)?;
    pools::on_each_host(cluster, &format!("mountpoint -q {MOUNT} && umount {MOUNT}; true"))
}
