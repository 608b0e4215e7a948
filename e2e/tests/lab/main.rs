//! End-to-end scenarios, which run one after the other on one cluster of three lab hosts.
//!
//! They need root and QEMU, so a plain `cargo test` ignores them. Each belongs to one `Tier`, and
//! `make scenario NAME=WORD` runs those whose name contains the word.

mod bad_input;
mod bastion;
mod bgp;
mod billing;
mod bridge;
mod ceph;
mod client_script;
mod cloud_image;
mod cloud_init;
mod density;
mod devices;
mod directory_backups;
mod disks;
mod distributions;
mod drains;
mod failover;
mod faults;
mod faulty_disk;
mod firmware;
mod guest_network;
mod handoff;
mod hardware;
mod hetzner;
mod hosts;
mod installer;
mod isolation;
mod jail;
mod leases;
mod libvirt;
mod lifecycle;
mod machine;
mod maintenance;
mod marked_disk;
mod moves;
mod nat;
mod networks;
mod paravirtual;
mod pool_drivers;
mod private;
mod replicas;
mod resize;
mod routed;
mod runner;
mod s3_backups;
mod scenario;
mod screen;
mod shared_pool;
mod sick_machines;
mod storage_crash;
mod storage_faults;
mod tenants;
mod thin_migration;
mod verdicts;
mod verify;
mod vhost;
mod vlans;
mod web_ui;
mod world;
mod xen;
mod xen_import;
mod xen_kernels;
mod zfs;

fn main() -> std::process::ExitCode {
    let scenarios = [
        lifecycle::SCENARIOS,
        disks::SCENARIOS,
        shared_pool::SCENARIOS,
        ceph::SCENARIOS,
        pool_drivers::SCENARIOS,
        zfs::SCENARIOS,
        failover::SCENARIOS,
        leases::SCENARIOS,
        sick_machines::SCENARIOS,
        s3_backups::SCENARIOS,
        directory_backups::SCENARIOS,
        bad_input::SCENARIOS,
        faults::SCENARIOS,
        hosts::SCENARIOS,
        drains::SCENARIOS,
        maintenance::SCENARIOS,
        hardware::SCENARIOS,
        handoff::SCENARIOS,
        density::SCENARIOS,
        verdicts::SCENARIOS,
        verify::SCENARIOS,
        thin_migration::SCENARIOS,
        storage_faults::SCENARIOS,
        storage_crash::SCENARIOS,
        cloud_init::SCENARIOS,
        cloud_image::SCENARIOS,
        bridge::SCENARIOS,
        isolation::SCENARIOS,
        firmware::SCENARIOS,
        machine::SCENARIOS,
        devices::SCENARIOS,
        screen::SCENARIOS,
        networks::SCENARIOS,
        vlans::SCENARIOS,
        vhost::SCENARIOS,
        resize::SCENARIOS,
        guest_network::SCENARIOS,
        billing::SCENARIOS,
        jail::SCENARIOS,
        xen::SCENARIOS,
        xen_import::SCENARIOS,
        xen_kernels::SCENARIOS,
        installer::SCENARIOS,
        libvirt::SCENARIOS,
        replicas::SCENARIOS,
        paravirtual::SCENARIOS,
        // Last, because each of these uses up its lab.
        distributions::SCENARIOS,
        web_ui::SCENARIOS,
        hetzner::SCENARIOS,
        bastion::SCENARIOS,
        tenants::SCENARIOS,
        private::SCENARIOS,
        nat::SCENARIOS,
        bgp::SCENARIOS,
        routed::SCENARIOS,
    ];
    runner::main(&scenarios.concat())
}
