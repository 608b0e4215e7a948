//! Generates the daemons' sections of `docs/configuration.md` from their clap definitions, their
//! systemd units and the Helm chart's values.

mod markdown;

use clap::{CommandFactory, Parser};
use drover_agent::{cli, shutdown};
use drover_controller::{config::Args, offline_backup::BackupArgs, restore::RestoreArgs};

use self::markdown::{expect_sections, flag_table, row};

const CHART_VALUES: &str = include_str!("../../../charts/drover/values.yaml");
const UNITS: [(&str, &str); 2] = [
    ("drover-controller", include_str!("../../drover-controller.service")),
    ("drover-agent", include_str!("../../../node-agent/drover-agent.service")),
];

#[test]
fn generated_page_matches_the_flags_and_ports() {
    expect_sections(
        "configuration.md",
        &[
            ("ports", ports()),
            ("units", unit_defaults()),
            ("drover-controller", flag_table(Args::command())),
            ("drover-controller backup", flag_table(BackupArgs::command())),
            ("drover-controller restore", flag_table(RestoreArgs::command())),
            ("drover-agent", flag_table(cli::Options::command())),
            ("drover-agent shutdown", flag_table(shutdown::Options::command())),
        ],
    );
}

/// The ports that result from parsing a minimal command line of each daemon.
fn ports() -> String {
    let line = "drover-controller --id=1 --cluster-id=a --data-dir=/a --member=1=192.0.2.1:1";
    let controller = Args::try_parse_from(line.split(' ')).unwrap().validate().unwrap();
    let line =
        "drover-agent --node=a --cluster-id=a --controller=a:1 --migration-address=192.0.2.1";
    let agent = cli::Options::try_parse_from(line.split(' ')).unwrap();
    let addresses = agent.addresses().unwrap();
    let listeners = [
        (
            "controller `--listen`",
            Some(controller.listen),
            chart_port(&["\nport: "]),
            "gRPC API and Raft: `vpsctl`, agents, other controllers",
        ),
        (
            "controller `--web-listen`",
            controller.web.map(|web| web.listen),
            chart_port(&["\nweb:", " port: "]),
            "REST, gRPC and the web UI: browsers, billing systems",
        ),
        (
            "controller `--health-listen`",
            controller.health_listen,
            chart_port(&["\nhealthPort: "]),
            "Health checks, without TLS: Kubernetes probes",
        ),
        (
            "controller `--metrics-listen`",
            controller.metrics_listen,
            chart_port(&["\nmetrics:", " port: "]),
            "Metrics, without TLS or authentication: Prometheus",
        ),
        ("agent `--listen`", Some(addresses.listen), "", "Agent API: controllers, other agents"),
        (
            "agent `--migration-address`",
            Some(addresses.migration_listen.parse().unwrap()),
            "",
            "Live migration: other nodes",
        ),
        (
            "agent `--metrics-listen`",
            agent.metrics_listen,
            "",
            "Metrics, without TLS or authentication: Prometheus",
        ),
    ];
    let mut table =
        row(&["Listener", "Default port", "Helm chart", "Purpose and clients"]) + &row(&["---"; 4]);
    for (flag, address, chart, purpose) in listeners {
        let port = match address.map(|address| address.port()) {
            None => "disabled".to_owned(),
            Some(0) => "ephemeral".to_owned(),
            Some(port) => port.to_string(),
        };
        table += &row(&[flag, &port, chart, purpose]);
    }
    table
}

/// The value that follows these keys in the chart's values.
fn chart_port(keys: &[&str]) -> &'static str {
    let rest = keys.iter().fold(CHART_VALUES, |text, key| text.split_once(key).unwrap().1);
    rest.split_whitespace().next().unwrap()
}

fn unit_defaults() -> String {
    let mut table = row(&["Unit", "Setting"]) + &row(&["---"; 2]);
    for (name, unit) in UNITS {
        // `packaging/build` makes the same replacement.
        let unit = unit.replace("/usr/local/bin/", "/usr/bin/");
        let lines = unit.lines().filter_map(|line| line.strip_prefix("Environment="));
        for setting in lines.flat_map(str::split_whitespace) {
            table += &row(&[name, &format!("`{setting}`")]);
        }
    }
    table
}
