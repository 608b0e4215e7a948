//! `drover-lab`: the command line of the lab.

use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use clap::{Args, Parser, Subcommand, ValueEnum};
use drover_e2e::cluster::servers;
use drover_e2e::lab::{Lab, LabOptions};
use drover_e2e::secrets::Secrets;
use drover_e2e::switch::Segment;
use drover_e2e::vpsctl::Vpsctl;
use drover_e2e::{Cluster, Error, Result, intel};

#[derive(Parser)]
#[command(
    name = "drover-lab",
    version,
    about = "Run Debian hosts in QEMU on a virtual switch, with this machine as their client"
)]
struct Cli {
    /// Name of the lab.
    #[arg(long, global = true, default_value = "lab", env = "DROVER_LAB")]
    name: String,
    #[command(subcommand)]
    command: Cmd,
}

#[derive(Subcommand)]
enum Cmd {
    /// Start a lab and wait until its hosts accept SSH connections.
    Up(UpArgs),
    /// Stop a lab and delete its disks and network namespace.
    Down,
    /// Show the state of the hosts and their links.
    Status,
    /// Run a command or a shell on a host.
    Ssh {
        host: String,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Copy a file to a host, replacing any existing one.
    Push { host: String, file: PathBuf, to: String },
    /// Print a host's serial console log.
    Console { host: String },
    /// Cut a host's power (SIGKILL to its QEMU).
    Kill { host: String },
    /// Boot a killed host from its existing disks.
    Start { host: String },
    /// Disconnect a host from the network.
    Cut {
        host: String,
        #[arg(default_value = "both")]
        cable: Cable,
    },
    /// Reconnect a host to the network.
    Join {
        host: String,
        #[arg(default_value = "both")]
        cable: Cable,
    },
    /// Add delay or packet loss to a host's links, in both directions; without options, remove them.
    Link {
        host: String,
        #[arg(long, default_value_t = 0)]
        delay_ms: u32,
        /// Probability of losing a frame, 0 to 1.
        #[arg(long, default_value_t = 0.0)]
        drop: f64,
        #[arg(long, default_value = "both")]
        cable: Cable,
    },
    /// List, in order, the hosts that have sent frames from a guest's MAC address.
    Senders { mac: String },
    /// Run a program in the client's network namespace.
    Exec {
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Run vpsctl against the lab's controllers.
    Ctl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Forward a local port to the web UI.
    Web {
        #[arg(long, default_value_t = 7443)]
        port: u16,
    },
    /// Drain a node under load, kill the leader and an agent, and report the downtime.
    Demo(drover_e2e::demo::DemoArgs),
    /// Test Drover on an Intel host in Bochs. This needs no running lab.
    Intel {
        /// The jobs to run; by default all.
        jobs: Vec<intel::Job>,
    },
    /// Run one job inside the Intel host.
    #[command(hide = true)]
    IntelJob { job: intel::Job },
    /// Build the guests' Debian image if it is not cached, and print its path.
    Image,
    /// Run a benchmark. The last line of output is JSON.
    #[cfg(feature = "bench")]
    Bench(drover_e2e::bench::BenchArgs),
    /// Measure this machine, and print the factor by which the lab multiplies its deadlines.
    TimeScale,
    /// Run the virtual switch.
    #[command(hide = true)]
    Switch,
}

#[derive(Args)]
struct UpArgs {
    #[arg(long, default_value_t = 3)]
    hosts: usize,
    /// Emulated cores of each host.
    #[arg(long, default_value_t = 1)]
    vcpus: usize,
    /// Memory of each host.
    #[arg(long, default_value_t = 3072)]
    memory_mib: usize,
    /// Boot the hosts instead of resuming cached snapshots.
    #[arg(long)]
    boot: bool,
    /// Start three controllers as well, and an agent on each host.
    #[arg(long)]
    cluster: bool,
    /// Let emulated hosts' timers fire up to 20 ms late, which doubles the speed of their guests.
    #[arg(long)]
    late_timers: bool,
}

/// vCPU overcommit ratio of a cluster started by `up --cluster`.
const VCPUS_PER_CORE: u32 = 4;

#[derive(Clone, Copy, ValueEnum)]
enum Cable {
    Mgmt,
    Guest,
    Both,
}

impl Cable {
    fn segments(self) -> &'static [Segment] {
        match self {
            Self::Mgmt => &[Segment::Mgmt],
            Self::Guest => &[Segment::Guest],
            Self::Both => &Segment::ALL,
        }
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    match run(&cli) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> Result<ExitCode> {
    let open = || Lab::open(&cli.name);
    match &cli.command {
        Cmd::Up(args) => {
            let options = LabOptions {
                name: cli.name.clone(),
                hosts: args.hosts,
                vcpus: args.vcpus,
                memory_mib: args.memory_mib,
                boot: args.boot,
                tsc_khz: None,
            };
            let lab = Lab::up(&options, |line| println!("{line}"))?;
            lab.set_timers_late(args.late_timers)?;
            if args.cluster {
                Cluster::start(&lab, VCPUS_PER_CORE, true, |line| println!("{line}"))?;
            }
        }
        Cmd::Down => Lab::down_by_name(&cli.name)?,
        Cmd::Status => status(&open()?)?,
        Cmd::Ssh { host, command } => return pass_through(open()?.ssh(host)?.command(command)?),
        Cmd::Push { host, file, to } => open()?.ssh(host)?.push(file, to)?,
        Cmd::Console { host } => print!("{}", open()?.console(host)?),
        Cmd::Kill { host } => open()?.kill(host)?,
        Cmd::Start { host } => open()?.start(host)?,
        Cmd::Cut { host, cable } => open()?.set_cut(host, cable.segments(), true)?,
        Cmd::Join { host, cable } => open()?.set_cut(host, cable.segments(), false)?,
        Cmd::Link { host, delay_ms, drop, cable } => {
            if !(0.0..=1.0).contains(drop) {
                return Err(Error::other(format!("--drop {drop}: 0 to 1 is accepted")));
            }
            open()?.set_link(host, cable.segments(), |link| {
                link.delay_ms = *delay_ms;
                link.drop = *drop;
            })?;
        }
        Cmd::Senders { mac } => println!("{}", open()?.hosts_of_address(mac)?.join(" ")),
        Cmd::Exec { command } => {
            let (program, arguments) =
                command.split_first().ok_or_else(|| Error::other("exec: a program is expected"))?;
            let mut command = open()?.netns().command(program)?;
            command.args(arguments);
            return pass_through(command);
        }
        Cmd::Ctl { arguments } => {
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let vpsctl = Vpsctl::new(open()?.netns(), servers(), Some(Secrets::of(&cli.name)));
            return pass_through(vpsctl.command(&arguments)?);
        }
        Cmd::Web { port } => drover_e2e::tunnel::run(&open()?, *port)?,
        Cmd::Demo(args) => drover_e2e::demo::run(&cli.name, args)?,
        Cmd::Intel { jobs } => intel::run(&cli.name, jobs)?,
        Cmd::IntelJob { job } => job.run()?,
        Cmd::Image => {
            let image = drover_e2e::image::GuestImage::ensure()?;
            println!("{}\n{}", image.raw().display(), image.qcow2().display());
        }
        #[cfg(feature = "bench")]
        Cmd::Bench(args) => return drover_e2e::bench::main(&cli.name, args),
        Cmd::TimeScale => println!("{:.1}", drover_e2e::speed::time_scale()),
        Cmd::Switch => drover_e2e::switch::serve(&cli.name)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a command on this terminal and returns its exit code.
fn pass_through(mut command: Command) -> Result<ExitCode> {
    let status = command
        .stdin(Stdio::inherit())
        .status()
        .map_err(|e| Error::other(format!("cannot run {:?}: {e}", command.get_program())))?;
    Ok(status.code().and_then(|c| u8::try_from(c).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

fn status(lab: &Lab) -> Result<()> {
    let word = |runs: bool| if runs { "running" } else { "down" };
    println!("lab {}: namespace {}", lab.name(), lab.netns().name());
    println!("switch: {}", word(lab.switch_is_running()?));
    let links = lab.links().unwrap_or_default();
    for host in lab.hosts()? {
        println!("{host}: {}", word(lab.is_running(&host)?));
    }
    for report in links.iter().filter(|r| r.connected || r.link.cut) {
        let link = report.link;
        println!(
            "  {:<14} {}{}{}in {} frames, {} bytes; lost {}, overflowed {}, foreign MAC {}",
            report.port.to_string(),
            if link.cut { "CUT " } else { "" },
            if link.delay_ms > 0 { format!("delay {} ms ", link.delay_ms) } else { String::new() },
            if link.drop > 0.0 { format!("drop {} ", link.drop) } else { String::new() },
            report.frames_in,
            report.bytes_in,
            report.frames_lost,
            report.frames_overflowed,
            report.mac_violations,
        );
    }
    Ok(())
}
