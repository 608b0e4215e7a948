//! A host that resembles the Red Hat family, and has Ubuntu's confinement of swtpm. Its kernel,
//! systemd and firmware files remain Debian's.

use drover_e2e::guests::Guest;
use drover_e2e::image::ensure_network_manager;
use drover_e2e::process::wait_for;
use drover_e2e::{Result, paths};

use crate::ensure;
use crate::firmware::{BLUE, import_plain_iso, wait_for_menu};
use crate::moves::operate;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(a_host_like_rhel_runs_and_migrates_guests).long().changes_topology()];

const HOST: &str = "host1";

/// Removes the firmware and io_uring, and makes systemd start the agent as version 252 does.
const RESEMBLE_RHEL: &str = r#"set -e
    systemctl stop drover-agent
    rm /etc/os-release; printf 'ID="almalinux"\nID_LIKE="rhel centos fedora"\n' > /etc/os-release
    mv /usr/share/seabios /usr/share/OVMF /var/tmp
    echo 2 > /proc/sys/kernel/io_uring_disabled
    mkdir -p /etc/systemd/system/drover-agent.service.d
    printf '[Service]\nDelegateSubgroup=\n' > /etc/systemd/system/drover-agent.service.d/252.conf
    unit=/sys/fs/cgroup/system.slice/drover-agent.service
    [ ! -d $unit ] || echo -cpu -memory -pids > $unit/cgroup.subtree_control"#;

/// NetworkManager gets all interfaces but that of the lab's management network.
const START_NETWORK_MANAGER: &str = r"set -e
    tar -C / -xf /var/tmp/files.tar --keep-directory-symlink --no-overwrite-dir; ldconfig
    printf '[main]\nno-auto-default=*\ndns=none\n[keyfile]\nunmanaged-devices=interface-name:eth0\n' \
        > /etc/NetworkManager/conf.d/lab.conf
    ip link delete br0
    systemd-sysusers dbus.conf; systemctl daemon-reload; systemctl start dbus NetworkManager";

/// Like Ubuntu's profile, it allows neither the jail's directory nor our sockets.
const CONFINE_SWTPM: &str = r"set -e
    printf '%s\n' 'include <tunables/global>' 'profile swtpm /usr/bin/swtpm {' \
        'include <abstractions/base>' 'include <abstractions/openssl>' \
        'include <local/usr.bin.swtpm>' '/usr/bin/swtpm rm,' '}' > /etc/apparmor.d/usr.bin.swtpm
    mkdir -p /etc/apparmor.d/local; touch /etc/apparmor.d/local/usr.bin.swtpm
    apparmor_parser --replace /etc/apparmor.d/usr.bin.swtpm";

const INSTALL_FIRMWARE: &str = "set -e; cd /usr/share; mkdir -p seabios seavgabios edk2/ovmf
    cp /var/tmp/seabios/bios-256k.bin seabios; cp /var/tmp/seabios/vgabios-*.bin seavgabios
    cp /var/tmp/OVMF/OVMF_CODE_4M.fd edk2/ovmf/OVMF_CODE.fd
    cp /var/tmp/OVMF/OVMF_VARS_4M.fd edk2/ovmf/OVMF_VARS.fd";

fn a_host_like_rhel_runs_and_migrates_guests(world: &mut World) -> Result<()> {
    convert_host(world)?;
    expect_findings(
        world,
        "warning",
        &[
            ("firmware", "dnf install seabios-bin seavgabios-bin edk2-ovmf"),
            ("io-uring", "kernel.io_uring_disabled"),
            ("tpm", "/usr/share/drover/allow-swtpm"),
        ],
    )?;

    let ssh = world.lab().ssh(HOST)?;
    ssh.run(INSTALL_FIRMWARE)?;
    ssh.run("/usr/share/drover/allow-swtpm && systemctl restart drover-agent")?;
    world.cluster.wait_report(HOST)?;
    expect_findings(
        world,
        "ok",
        &[
            ("firmware", "BIOS installed, UEFI installed"),
            ("tpm", "swtpm is installed"),
            ("cgroups", "each VMM has limits"),
            ("bridge", "uplink ports of bridge br0: 1"),
        ],
    )?;

    guests_keep_their_limits_when_the_agent_restarts(world)?;
    firmware_boots_and_migrates_to_debian(world)?;
    // Its guest has the host's modules, one of which is compressed.
    println!("{}", world.vpsctl().run(&["node", "verify", HOST])?);
    world.reset()
}

fn convert_host(world: &World) -> Result<()> {
    let (ssh, source) = (world.lab().ssh(HOST)?, paths::source_dir()?);
    ssh.push(&ensure_network_manager()?, "/var/tmp/files.tar")?;
    for (file, to) in [
        ("allow-swtpm", "/usr/share/drover/allow-swtpm"),
        ("swtpm.apparmor", "/usr/share/drover/swtpm.apparmor"),
        (
            "debian/NetworkManager/conf.d/60-drover.conf",
            "/usr/lib/NetworkManager/conf.d/60-drover.conf",
        ),
    ] {
        ssh.push(&source.join("packaging").join(file), to)?;
    }
    for script in [RESEMBLE_RHEL, START_NETWORK_MANAGER, CONFINE_SWTPM] {
        ssh.run(script)?;
    }
    let manual = include_str!("../../../docs/networking.md").lines();
    for command in manual.filter(|line| line.starts_with("nmcli ")) {
        ssh.run(&command.replace("eno2", "eth1"))?;
    }
    ssh.run("systemctl start drover-agent")?;
    world.cluster.wait_report(HOST)
}

/// Waits until `doctor` has this verdict for each check, and the text in its message or hint.
fn expect_findings(world: &World, verdict: &str, expected: &[(&str, &str)]) -> Result<()> {
    let mut report = String::new();
    let waited = wait_for("the findings", TIMEOUT, || {
        report = world.vpsctl().call(&["doctor", "--node", HOST, "--all"])?.out;
        let is_found = |(check, text): &(&str, &str)| {
            let check = format!(", {check}: ");
            let mut lines = report.lines();
            lines.any(|line| line.starts_with(verdict) && line.contains(&check))
                && report.contains(text)
        };
        Ok(expected.iter().all(is_found).then_some(()))
    });
    ensure!(waited.is_ok(), "expected {verdict} for {expected:?}:\n{report}");
    Ok(())
}

fn guests_keep_their_limits_when_the_agent_restarts(world: &World) -> Result<()> {
    let guest = Guest { vcpus: 2, disk: Some("size=64MiB".into()), ..Guest::new("web1", 11) };
    let watch = world.domain_with_client(&guest, HOST)?;
    let ssh = world.lab().ssh(HOST)?;
    let vmm = "/proc/$(pgrep -x drover-vmm)";
    let limits = format!(
        "cd /sys/fs/cgroup$(cut -d: -f3 {vmm}/cgroup) && cat memory.max pids.max cpu.weight"
    );
    let expected = format!("{}\n2048\n200", (2 * u64::from(guest.memory_mib) + 1024) << 20);
    for restart in ["restart", "kill --kill-whom=main --signal=KILL"] {
        let before = world.cluster.agent_pid(HOST)?;
        ssh.run(&format!("systemctl {restart} drover-agent"))?;
        world.cluster.wait_agent(HOST, before)?;
        world.cluster.wait_report(HOST)?;
        wait_for("the VMM's limits", TIMEOUT, || {
            Ok(ssh.run(&limits).ok().filter(|found| found.trim() == expected))
        })?;
    }
    let failures = ssh.run("journalctl -u drover-agent | grep 219/CGROUP; true")?;
    ensure!(failures.trim().is_empty(), "systemd could not start the agent: {failures}");
    ensure!(ssh.run("test -e /run/drover/subtree-control").is_ok(), "systemd placed the agent");
    let files = ssh.run(&format!("ls -l {vmm}/fd"))?;
    ensure!(!files.contains("io_uring"), "the VMM uses io_uring: {files}");
    let devices = ssh.run("nmcli --terse --fields DEVICE,STATE device | grep ^dv")?;
    ensure!(devices.trim().ends_with(":unmanaged"), "NetworkManager manages the tap: {devices}");

    operate(world, "domain migrate web1 --to host2")?;
    world.lab().netns().run(|| guest.check_disk())?;
    world.unnoticed(watch)?;
    operate(world, "domain delete web1 --force")
}

fn firmware_boots_and_migrates_to_debian(world: &World) -> Result<()> {
    import_plain_iso(world, "blue")?;
    for (firmware, tpm) in [("bios", ""), ("uefi", " --tpm")] {
        let create = format!("domain create pc --memory 256MiB --cdrom blue --node {HOST}");
        operate(world, &format!("{create} --firmware {firmware}{tpm}"))?;
        // A BIOS shows the menu only with its VGA BIOS.
        wait_for_menu(world, "pc", BLUE)?;
        if !tpm.is_empty() {
            let label = world.lab().ssh(HOST)?.run("cat /proc/$(pgrep -x swtpm)/attr/current")?;
            ensure!(label.trim() == "swtpm (enforce)", "swtpm is not confined: {label}");
        }
        operate(world, "domain migrate pc --to host2")?;
        wait_for_menu(world, "pc", BLUE)?;
        operate(world, "domain delete pc --force")?;
    }
    Ok(())
}
