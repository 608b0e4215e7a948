//! Paravirtual nodes.

use std::time::{Instant, SystemTime};

use drover_e2e::client::Watch;
use drover_e2e::guests::Guest;
use drover_e2e::image::RootImage;
use drover_e2e::paravirtual::{GUEST_KERNEL, HOST_KERNEL, convert, kernel, set_guest_kernel};
use drover_e2e::vps::{self, BOOT_TIMEOUT, Vps};
use drover_e2e::{Error, Result, website};

use crate::ensure;
use crate::moves::{Steps, operate};
use crate::scenario::{Scenario, scenario};
use crate::world::World;

const HOSTS: [&str; 2] = ["host1", "host2"];
const HARDWARE_HOST: &str = "host3";

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_stock_kernel_migrates_with_the_guest_settings).long(),
    scenario!(a_debian_vps_survives_twenty_migrations_on_pvm)
        .long()
        .needs_new_lab()
        .needs_variables(&[HOST_KERNEL, GUEST_KERNEL]),
];

/// On ordinary KVM the guest's TSC also jumps in a migration, because it is not restored.
fn a_stock_kernel_migrates_with_the_guest_settings(world: &mut World) -> Result<()> {
    let assume = |is_on: bool| {
        let setting = format!("DROVER_ASSUME_PARAVIRTUAL={is_on}\n");
        HOSTS.iter().try_for_each(|host| world.cluster.configure_agent(host, &setting))
    };
    assume(true)?;
    set_guest_kernel(&world.cluster, "stock", &RootImage::ensure()?.kernel())?;
    let guest = Guest { flags: &["--paravirtual"], ..Guest::new("pv1", 31) };
    let watch = world.domain_with_client(&guest, "host1")?;
    world.refuses(&["domain", "migrate", "pv1", "--to", HARDWARE_HOST], 5, &["hardware node"])?;
    operate(world, "node drain host1")?;
    world.ran_only_on(&guest, &HOSTS)?;
    world.unnoticed(watch)?;
    operate(world, "domain delete pv1 --force --yes")?;
    world.vpsctl().run_line("cluster policy set paravirtual-kernel=none")?;
    world.vpsctl().run_line("image delete stock --yes")?;
    assume(false)
}

fn a_debian_vps_survives_twenty_migrations_on_pvm(world: &mut World) -> Result<()> {
    let (steps, vpsctl) = (Steps::begin(), world.vpsctl());
    // The second host boots later, so that the TSCs differ in both directions.
    convert(&world.cluster, "host1")?;
    vps::prepare(&world.cluster, "host1", |step| steps.done(step))?;
    convert(&world.cluster, "host2")?;

    set_guest_kernel(&world.cluster, "stock", &RootImage::ensure()?.kernel())?;
    let mut vps = Vps::new(&world.cluster, "web1");
    vps.user_data = Some(website::user_data(world.lab().name())?);
    vps.flags = ["--paravirtual", "--vcpus", "2"].map(String::from).into();
    let failed = world.fails(&vps.create(&vpsctl, Some("host1"))?)?["error"].to_string();
    ensure!(failed.contains("CONFIG_PVM_GUEST"), "a stock kernel fails with {failed}");
    steps.done(&format!("a stock kernel is refused: {failed}"));

    set_guest_kernel(&world.cluster, "pvm", &kernel(GUEST_KERNEL)?)?;
    let report = vpsctl.run_line("node verify host1")?;
    ensure!(report.matches("no hardware faults").count() == 4, "{report}");
    world.succeeds(&vps.create(&vpsctl, Some("host1"))?)?;
    let watch = Watch::start(&world.lab().netns(), &[(vps.name.clone(), vps.address(&vpsctl)?)])?;
    watch.wait_calm(BOOT_TIMEOUT)?;
    let release = vps.run(&world.cluster, "uname -r")?;
    steps.done(&format!("Debian serves its page on Linux {}", release.trim()));
    migrate(world, &vps, 20)?;
    world.unnoticed(watch)?;

    crate::handoff::upgrade(world, "host1")?;
    for line in ["snapshot create web1 before", "domain save web1", "domain start web1"] {
        operate(world, line)?;
    }
    check_website(world, &vps)?;
    steps.done("upgraded in place, took a snapshot, saved and resumed");

    world.refuses(
        &["domain", "migrate", "web1", "--to", HARDWARE_HOST],
        5,
        &["stop the domain"],
    )?;
    operate(world, "domain stop web1")?;
    operate(world, &format!("domain migrate web1 --to {HARDWARE_HOST}"))?;
    operate(world, "domain start web1")?;
    vps.wait_ssh(&world.cluster)?;
    let own = vps.run(&world.cluster, "test -s /var/lib/website/journal && uname -r")?;
    ensure!(own != release, "a hardware node has booted the paravirtual kernel");
    steps.done("it runs on a hardware node with its own kernel");
    Ok(())
}

fn check_website(world: &World, vps: &Vps) -> Result<()> {
    let address = vps.address(&world.vpsctl())?;
    world.lab().netns().run(|| website::check(&vps.name, address))
}

/// Migrates back and forth from the first host, and checks memory, disk and clock each time.
fn migrate(world: &World, vps: &Vps, count: usize) -> Result<()> {
    let at_first = clock_offset(world, vps)?;
    for host in HOSTS.iter().cycle().skip(1).take(count) {
        let moved = world
            .succeeds(&world.vpsctl().start(&["domain", "migrate", &vps.name, "--to", host])?)?;
        check_website(world, vps)?;
        let (least, most) = clock_offset(world, vps)?;
        ensure!(least <= at_first.1 + 1.0 && most >= at_first.0 - 1.0, "the clock has jumped");
        println!("  to {host} with {} µs of downtime", moved["migration"]["pause_us"]);
    }
    Ok(())
}

/// The least and most seconds by which the guest's clock is ahead. Each vCPU must end a sleep.
fn clock_offset(world: &World, vps: &Vps) -> Result<(f64, f64)> {
    vps.run(&world.cluster, "timeout 30 sh -c 'taskset 1 sleep 0.1 && taskset 2 sleep 0.1'")?;
    let (began, now) = (Instant::now(), SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
    let time = vps.run(&world.cluster, "echo $EPOCHREALTIME")?;
    let time: f64 = time.trim().parse().map_err(|_| Error::other(format!("no time: {time}")))?;
    Ok((time - (now + began.elapsed()).as_secs_f64(), time - now.as_secs_f64()))
}
