//! End-to-end tests: one lab, one cluster, stories that an operator would recognise.
//!
//! Needs root. `cargo test -p drover-e2e --test lab [-- WORD…]` runs the tests whose name contains
//! one of the words, or all of them. `--short` leaves out those in [`LONG`], as `make test` does;
//! `--long` runs only those, as `make test-long` does. With `DROVER_LAB_TESTS=none` in the
//! environment no test runs: for a `cargo test --workspace` that should leave out the lab. Two runs at
//! once need labs of their own names: `DROVER_LAB=NAME`, or `test` without it. A failed run leaves the
//! logs of all hosts and processes in the cache, under `logs/NAME`.

mod bad_input;
mod billing;
mod bridge;
mod cloud_image;
mod disks;
mod faults;
mod firmware;
mod fragile;
mod guest_life;
mod guest_network;
mod hosts;
mod installer;
mod jail;
mod networks;
mod screen;
mod seeds;
mod shared_pool;
mod storage_crash;
mod storage_faults;
mod story;
mod verbs;
mod world;
mod xen;
mod xen_import;
mod xen_kernels;

use std::process::ExitCode;
use std::time::Instant;

use drover_e2e::{Result, paths};

use crate::world::World;

/// A name, which begins with that of its module, and the function.
type Test = (&'static str, fn(&mut World) -> Result<()>);

/// The tests that `make test` leaves to `make test-long`. All others together may take 15 minutes on
/// two cores.
const LONG: &[&str] = &[
    "billing::a_life_by_python",
    "billing::a_life_by_whmcs",
    "billing::the_console_in_a_browser",
    "billing::the_manuals_commands_run",
    "billing::traffic_is_counted_once_whatever_dies",
    "cloud_image::the_agent_is_installed_and_a_password_needs_none",
    "disks::a_shared_pool_moves_no_data",
    "disks::a_vps_lives_on_its_disk",
    "disks::its_operators_repair_it",
    "firmware::a_bios_boots_what_the_hypervisor_cannot_read",
    "firmware::uefi_boots_it_too_and_keeps_its_variables",
    "firmware::a_disk_boots_by_each_firmware",
    "firmware::every_boot_loader_works",
    "firmware::windows_finds_its_machine",
    "guest_life::a_vps_changes_its_size",
    "guest_network::a_vps_reaches_no_host_and_speaks_for_itself_alone",
    "hosts::a_busy_guest_moves_slowed_down",
    "hosts::a_controller_and_a_host_are_lost_for_good",
    "hosts::all_are_maintained_in_turn",
    "hosts::the_policy_evens_out_and_rests",
    "installer::debian_is_installed_on_its_screen",
    "screen::its_owner_sees_it_and_types",
    "networks::a_vps_has_routed_addresses_of_both_ip_versions",
    "verbs::a_deleted_vps_comes_back",
    "storage_crash::a_host_dies_amid_its_copies",
    "storage_faults::a_disk_returns_errors",
    "storage_faults::a_thin_pool_is_full",
    "storage_faults::power_is_lost_during_writes",
    "story::ends_are_told_apart",
    "story::the_balancer_evens_out",
    "xen::a_guest_of_xen_moves",
    "xen::its_operators_repair_it",
    "xen_import::a_guest_of_xen_tools_moves_in",
    "xen_import::eight_vcpus_start_and_move",
    "xen_import::fio_verifies_over_twenty_moves",
    "xen_kernels::alpine_boots_and_migrates",
    "xen_kernels::debian_11_keeps_a_busy_disk",
];

/// Tests mostly wait for guests, which are twice as fast where the hosts' timers may be late.
/// Those whose names begin so throttle guests, measure their load or time a fault instead.
const NEED_EXACT_TIMERS: &[&str] =
    &["hosts::", "storage_crash::", "storage_faults::", "story::the_balancer"];

fn main() -> ExitCode {
    let (options, words): (Vec<String>, Vec<String>) =
        std::env::args().skip(1).partition(|argument| argument.starts_with('-'));
    let has = |option: &str| options.iter().any(|o| o == option);
    let all = [
        story::TESTS,
        disks::TESTS,
        shared_pool::TESTS,
        bad_input::TESTS,
        faults::TESTS,
        hosts::TESTS,
        storage_faults::TESTS,
        storage_crash::TESTS,
        seeds::TESTS,
        cloud_image::TESTS,
        bridge::TESTS,
        firmware::TESTS,
        screen::TESTS,
        installer::TESTS,
        networks::TESTS,
        guest_life::TESTS,
        guest_network::TESTS,
        verbs::TESTS,
        billing::TESTS,
        jail::TESTS,
        xen::TESTS,
        xen_import::TESTS,
        xen_kernels::TESTS,
    ]
    .concat();
    for name in LONG {
        assert!(all.iter().any(|(test, _)| test == name), "LONG names no test: {name}");
    }
    let is_off = std::env::var_os("DROVER_LAB_TESTS").is_some_and(|value| value == "none");
    let wanted = |name: &str| {
        let is_long = LONG.contains(&name);
        (words.is_empty() || words.iter().any(|w| name.contains(w.as_str())))
            && !(is_long && has("--short"))
            && (is_long || !has("--long"))
            && !is_off
    };
    let tests: Vec<Test> = all.iter().copied().filter(|(name, _)| wanted(name)).collect();
    if has("--list") {
        tests.iter().for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    println!("\nrunning {} tests", tests.len());
    if tests.is_empty() {
        return report(0, 0, all.len(), Instant::now());
    }
    run(&tests, all.len() - tests.len())
}

fn run(tests: &[Test], filtered: usize) -> ExitCode {
    let begin = Instant::now();
    let mut world = match World::start() {
        Ok(world) => world,
        Err(error) => {
            println!("the lab did not start: {error}");
            return report(0, tests.len(), filtered, begin);
        }
    };
    let mut failures = Vec::new();
    for (name, test) in tests {
        let start = Instant::now();
        let may_be_late = !NEED_EXACT_TIMERS.iter().any(|start| name.starts_with(start));
        let result = (world.lab().set_timers_late(may_be_late))
            .and_then(|()| test(&mut world))
            .and_then(|()| world.tidy());
        let seconds = start.elapsed().as_secs_f64();
        match result {
            Ok(()) => println!("test {name} ... ok ({seconds:.1} s)"),
            Err(error) => {
                println!("test {name} ... FAILED ({seconds:.1} s)\n    {error}");
                failures.push(*name);
                world.print_last_words();
                // The next one deserves a clean start.
                if let Err(error) = world.repair() {
                    println!("    the lab could not be put in order: {error}");
                }
            }
        }
    }
    if !failures.is_empty() {
        let folder = paths::cache_dir().join("logs").join(world.lab().name());
        match world.lab().save_logs(&folder) {
            Ok(()) => println!("\nlogs are in {}", folder.display()),
            Err(error) => println!("\nthe logs could not be kept: {error}"),
        }
        println!("\nfailures:\n    {}", failures.join("\n    "));
    }
    if let Err(error) = world.end() {
        println!("the lab could not be taken down: {error}");
        failures.push("end");
    }
    report(tests.len().saturating_sub(failures.len()), failures.len(), filtered, begin)
}

/// In the words of cargo's own runner.
fn report(passed: usize, failed: usize, filtered: usize, begin: Instant) -> ExitCode {
    let word = if failed == 0 { "ok" } else { "FAILED" };
    println!(
        "\ntest result: {word}. {passed} passed; {failed} failed; 0 ignored; 0 measured; \
         {filtered} filtered out; finished in {:.2}s\n",
        begin.elapsed().as_secs_f64()
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
