//! The lab and cluster that every scenario runs in, with helpers that wait and assert.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use drover_e2e::client::{Observations, Watch};
use drover_e2e::cluster::{DomainView, list};
use drover_e2e::guests::Guest;
use drover_e2e::host::has_hardware_virtualization;
use drover_e2e::lab::LabOptions;
use drover_e2e::process::wait_for;
use drover_e2e::speed::time_scale;
use drover_e2e::vps::wait_pools;
use drover_e2e::vpsctl::{Answer, Vpsctl};
use drover_e2e::{Cluster, Error, Lab, Result};
use serde_json::Value;

/// Timeout for anything that takes seconds on real hardware.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// The host on which scenarios find the shared guest.
const SHARED_GUEST_HOST: &str = "host1";
/// The last octets of the addresses that tests assign to domains.
const ADDRESSES: std::ops::RangeInclusive<u8> = 11..=29;

/// Fails the test with this message unless the condition holds.
#[macro_export]
macro_rules! ensure {
    ($condition:expr, $($word:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(drover_e2e::Error::other(format!($($word)+)));
        }
    };
}

pub(crate) struct World {
    pub(crate) cluster: Cluster,
    /// Number of moves recorded for each MAC address before this test, because tests reuse
    /// addresses.
    moves_before: BTreeMap<String, usize>,
}

fn shared_guest() -> Guest {
    Guest { mark_mib: 4, ..Guest::new("web1", 11) }
}

/// Whether migrations are encrypted by default. On an emulated CPU, encryption takes several times
/// as long as the copy itself.
pub(crate) fn encrypts() -> bool {
    has_hardware_virtualization()
}

/// The factor by which scenarios slow a migration down on purpose. It is capped because the time
/// scale measures memory latency, and so overstates how slow a machine with a contended cache is.
pub(crate) fn pace() -> f64 {
    time_scale().min(3.0)
}

/// A `--bandwidth-max` at which migrating the shared guest lasts long enough to inject a fault.
pub(crate) fn slow_bandwidth() -> String {
    format!("{:.0}KiB", 8192.0 / pace())
}

/// A command that lists the domains' volumes in a volume group.
pub(crate) fn list_volumes(group: &str) -> String {
    format!(
        "lvs --noheadings -o lv_name {group} | tr -d ' ' | \
         grep -vE '^(drover_image_.*|thin|zfs[01])$' || true"
    )
}

impl World {
    /// Starts the lab and its cluster. After a failure, their logs are in `logs`.
    pub(crate) fn start(logs: &Path) -> Result<Self> {
        println!("\n  deadlines are scaled by {:.1} for this machine", time_scale());
        let name = std::env::var("DROVER_LAB").unwrap_or_else(|_| "test".to_owned());
        let options = LabOptions { name, ..LabOptions::default() };
        let started = Lab::up(&options, |line| println!("  {line}")).and_then(|lab| {
            let cluster = Cluster::start(&lab, 4, encrypts(), |line| println!("  {line}"))?;
            wait_pools(&cluster)?;
            Ok(Self { cluster, moves_before: BTreeMap::new() })
        });
        if started.is_err()
            && let Ok(lab) = Lab::open(&options.name)
        {
            let saved = lab.save_logs(logs);
            lab.down().and(saved)?;
        }
        started
    }

    pub(crate) fn end(self) -> Result<()> {
        self.lab().down()
    }

    pub(crate) fn lab(&self) -> &Lab {
        self.cluster.lab()
    }

    pub(crate) fn vpsctl(&self) -> Vpsctl {
        self.cluster.vpsctl()
    }

    /// Creates a domain, starts a client for it, and waits for ping and HTTP responses.
    pub(crate) fn domain_with_client(&self, guest: &Guest, host: &str) -> Result<Watch> {
        let operation = guest.create(&self.vpsctl(), Some(host))?;
        self.succeeds(&operation)?;
        self.watch(guest)
    }

    /// The shared guest with a new client. Boots it unless the previous scenario left it running.
    pub(crate) fn shared_guest(&self) -> Result<(Guest, Watch)> {
        let guest = shared_guest();
        let watch = if self.cluster.domains()?.is_empty() {
            self.domain_with_client(&guest, SHARED_GUEST_HOST)?
        } else {
            self.watch(&guest)?
        };
        Ok((guest, watch))
    }

    fn watch(&self, guest: &Guest) -> Result<Watch> {
        let watch = Watch::start(&self.lab().netns(), &[(guest.name.clone(), guest.address())])?;
        watch.wait_all_answer(TIMEOUT)?;
        watch.forget();
        Ok(watch)
    }

    /// Waits for an operation to finish with any result.
    pub(crate) fn ends(&self, operation: &str) -> Result<Value> {
        self.cluster.wait_operation(operation, TIMEOUT)
    }

    pub(crate) fn succeeds(&self, operation: &str) -> Result<Value> {
        self.cluster.wait_success(operation, TIMEOUT)
    }

    pub(crate) fn fails(&self, operation: &str) -> Result<Value> {
        let value = self.ends(operation)?;
        ensure!(value["state"] == "failed", "{operation} should fail: {value:#}");
        Ok(value)
    }

    /// Waits until the domain satisfies `good`.
    pub(crate) fn wait_domain(
        &self,
        name: &str,
        what: &str,
        good: impl Fn(&DomainView) -> bool,
    ) -> Result<DomainView> {
        let mut last = None;
        wait_for(&format!("{name}: {what}"), TIMEOUT, || {
            last = self.cluster.domain(name).ok();
            Ok(last.clone().filter(|d| good(d)))
        })
        .map_err(|e| Error::other(format!("{e}; it is {last:?}")))
    }

    /// Polls an operation until `look` returns a value.
    pub(crate) fn wait_shown<T>(
        &self,
        operation: &str,
        what: &str,
        look: impl Fn(&Value) -> Option<T>,
    ) -> Result<T> {
        let vpsctl = self.vpsctl();
        wait_for(&format!("{operation}: {what}"), TIMEOUT, || {
            let value = vpsctl.json(&["operation", "show", operation])?;
            let state = value["state"].as_str().unwrap_or_default();
            match look(&value) {
                Some(seen) => Ok(Some(seen)),
                None if matches!(state, "pending" | "running") => Ok(None),
                None => Err(Error::other(format!("{operation} ended before {what}: {value:#}"))),
            }
        })
    }

    /// Asserts that the client of the one watched domain noticed no fault.
    pub(crate) fn unnoticed(&self, watch: Watch) -> Result<Observations> {
        watch.check_unnoticed()?.pop().ok_or_else(|| Error::other("nothing was watched"))
    }

    /// Asserts that the guest sent frames from exactly these hosts, in order, and that its memory
    /// is intact.
    pub(crate) fn ran_only_on(&self, guest: &Guest, hosts: &[&str]) -> Result<()> {
        // The response also ensures that a just-migrated guest has sent a frame.
        self.lab().netns().run(|| guest.check_memory())?;
        let all = self.lab().hosts_of_address(&guest.mac())?;
        let before = self.moves_before.get(&guest.mac()).copied().unwrap_or_default();
        // No move is recorded if this test starts on the host where the previous one ended.
        let stayed =
            before > 0 && all.get(before - 1).map(String::as_str) == hosts.first().copied();
        let seen = &all[if stayed { before - 1 } else { before }..];
        ensure!(seen == hosts, "{}: frames came from {seen:?}, expected {hosts:?}", guest.name);
        Ok(())
    }

    /// Asserts that vpsctl fails with this exit code and exactly one error containing these words.
    pub(crate) fn refuses(&self, arguments: &[&str], code: i32, words: &[&str]) -> Result<Answer> {
        let answer = self.vpsctl().call(arguments)?;
        let line = arguments.join(" ");
        ensure!(
            answer.code == code,
            "vpsctl {line}: exit code {} instead of {code}: {}{}",
            answer.code,
            answer.out,
            answer.err
        );
        for word in words {
            ensure!(answer.err.contains(word), "vpsctl {line}: no {word:?} in {:?}", answer.err);
        }
        let errors = answer.err.lines().filter(|l| l.starts_with("error")).count();
        ensure!(errors == 1, "vpsctl {line}: {errors} errors instead of one: {:?}", answer.err);
        Ok(answer)
    }

    /// The volumes on a host, as LVM reports them, without bases.
    pub(crate) fn volumes_on(&self, host: &str) -> Result<Vec<String>> {
        self.volumes_in(host, "drover")
    }

    /// As [`volumes_on`](Self::volumes_on), of another volume group.
    pub(crate) fn volumes_in(&self, host: &str, group: &str) -> Result<Vec<String>> {
        let list = self.lab().ssh(host)?.run(&list_volumes(group))?;
        Ok(list
            .split_whitespace()
            .filter(|name| !name.ends_with(".base"))
            .map(str::to_owned)
            .collect())
    }

    /// Powers a host on and waits until its node is ready.
    pub(crate) fn revive(&self, host: &str) -> Result<()> {
        self.lab().start(host)?;
        self.cluster.wait_agent(host, None)?;
        self.cluster.wait_nodes_ready(self.lab().hosts()?.len(), TIMEOUT)
    }

    /// Migrates the shared guest back for the next scenario, and checks that nothing else is left.
    pub(crate) fn reset_shared_guest(&mut self) -> Result<()> {
        let (guest, vpsctl) = (shared_guest(), self.vpsctl());
        let host = self.cluster.domain(&guest.name)?.host().to_owned();
        // Before the migration, which could reuse and so hide what a host has leaked.
        self.reset_hosts(Some(&host))?;
        if host != SHARED_GUEST_HOST {
            let back = ["domain", "migrate", &guest.name, "--to", SHARED_GUEST_HOST];
            self.succeeds(&vpsctl.start(&back)?)?;
            // The switch learns the guest's host from the response.
            self.lab().netns().run(|| guest.check_memory())?;
        }
        self.forget_moves()
    }

    /// Deletes all domains, and checks that they leave nothing behind.
    pub(crate) fn reset(&mut self) -> Result<()> {
        let vpsctl = self.vpsctl();
        for domain in self.cluster.domains()? {
            let operation = vpsctl.start(&["domain", "delete", &domain.name, "--force"])?;
            self.succeeds(&operation)?;
        }
        self.reset_hosts(None)?;
        self.forget_moves()
    }

    /// Uncordons all hosts, and checks that all but the `occupied` one are empty.
    fn reset_hosts(&self, occupied: Option<&str>) -> Result<()> {
        let vpsctl = self.vpsctl();
        self.lab().on_each_host(|_, host| {
            vpsctl.run(&["node", "uncordon", host])?;
            if occupied != Some(host) {
                self.leaks_nothing(host)?;
            }
            self.check_no_seccomp_denials(host)
        })?;
        let active = vpsctl.json(&["operation", "list", "--active"])?;
        let stuck: Vec<&Value> = list(&active).collect();
        ensure!(stuck.is_empty(), "operations are left: {stuck:?}");
        Ok(())
    }

    fn forget_moves(&mut self) -> Result<()> {
        for number in ADDRESSES {
            let mac = Guest::new("any", number).mac();
            let moves = self.lab().hosts_of_address(&mac)?.len();
            self.moves_before.insert(mac, moves);
        }
        Ok(())
    }

    /// Checks that a host without domains has no VMMs, volumes, seeds, loop devices or TAP devices.
    fn leaks_nothing(&self, host: &str) -> Result<()> {
        let mut left = Vec::new();
        wait_for(&format!("{host} without leaks"), TIMEOUT, || {
            let script = format!(
                "pgrep -ax drover-vmm; {}; losetup -nO NAME; ip -o link | grep -oE ' dv[^:@]*'; \
                 ls -d /var/lib/drover/domains/* 2>/dev/null; true",
                list_volumes("drover")
            );
            left = self.lab().ssh(host)?.run(&script)?.lines().map(str::to_owned).collect();
            Ok(left.is_empty().then_some(()))
        })
        .map_err(|e| Error::other(format!("{e}: {left:?}")))
    }

    /// Checks the kernel log for VMM system calls that seccomp denied.
    fn check_no_seccomp_denials(&self, host: &str) -> Result<()> {
        // strace uses system call number -1 when it injects a failure.
        let find = "journalctl -k --no-pager -o cat --cursor-file=/run/lab-journal | \
                    grep 'type=1326.*drover-vmm.*code=0x50000' | grep -v syscall=-1 | \
                    sed -E 's/.*(comm=[^ ]*).*(syscall=[0-9]*).*/\\1 \\2/' | sort | uniq -c; true";
        let calls = self.lab().ssh(host)?.run(find)?;
        ensure!(calls.trim().is_empty(), "VMMs on {host} were refused system calls:\n{calls}");
        Ok(())
    }
}
