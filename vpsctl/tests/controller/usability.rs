//! Contexts, output formats, `--watch`, completion and man pages, tested with tenants and plans.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use super::{Controller, access::user, common};

fn controller() -> Controller {
    let controller = Controller::spawn_with(&[]);
    controller.wait_for_leader();
    controller
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn contexts_keep_two_clusters_apart() {
    let config = tempfile::tempdir().unwrap();
    let vpsctl = |line: &str, input: &str| user(config.path(), &[], &words(line), input);
    let clusters = [("default", controller()), ("staging", controller())];
    for (name, Controller { address, .. }) in &clusters {
        let token = common::run(address, &words("token create me --role billing")).stdout;
        vpsctl(&format!("login --context {name} --server {address}"), &token).says(0, "");
        vpsctl(&format!("--context {name} tenant create of-{name}"), "").says(0, "");
    }
    assert_eq!(vpsctl("tenant list -o name", "").stdout, "tenants/of-default\n");
    vpsctl("context use staging", "").says(0, "");
    assert_eq!(vpsctl("tenant list -o name", "").stdout, "tenants/of-staging\n");
    vpsctl("context use typo", "").says(2, "context typo has no login");
    vpsctl("--context ../x tenant list", "").says(2, "--context");
    vpsctl("logout", "").says(0, "");
    vpsctl("tenant list", "").says(2, "context staging has no login");
    assert_eq!(vpsctl("context list -o name", "").stdout, "default\n");
}

#[test]
fn plans_are_shown_watched_and_completed() {
    let controller = controller();
    let vpsctl = |line: &str| common::run(&controller.address, &words(line));
    vpsctl("plan create small --memory 1GiB --disk 9GiB --traffic 1TiB --threshold 100%=10Mbit --metadata a=no").says(0, "");
    assert!(vpsctl("plan set small --vcpus 2").stdout.contains("throttled to 10"));
    let yaml = vpsctl("plan show small 1 -o yaml").stdout;
    assert!(yaml.contains("\nvcpus: 1\n") && yaml.contains("a: \"no\""), "{yaml}");
    vpsctl("plan delete small --watch").says(2, "--watch is supported only by list");
    assert!(vpsctl("top").stdout.contains("DOMAIN"));

    let mut watch =
        common::vpsctl(&controller.address, &words("plan list -w -o name --timeout 50s"));
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "plans/small");
    vpsctl("plan create large --memory 8GiB --disk 90GiB").says(0, "");
    assert_eq!(lines.take(2).collect::<Vec<_>>(), ["plans/large", "plans/small"]);
    watch.kill().unwrap();
    watch.wait().unwrap();

    // Simulate tab completion in bash.
    let script = r#"PATH=$1:$PATH; . <(vpsctl completions bash); COMP_WORDS=(vpsctl vps order --plan sm); COMP_CWORD=4
        $(complete -p vpsctl | sed 's/.*-F \([^ ]*\).*/\1/') vpsctl sm; echo "${COMPREPLY[@]}""#;
    let mut bash = Command::new("bash");
    bash.args(["-c", script, "bash"])
        .arg(Path::new(env!("CARGO_BIN_EXE_vpsctl")).parent().unwrap());
    let completed = bash.env("DROVER_SERVER", &controller.address).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&completed.stdout), "small\n");

    let pages = tempfile::tempdir().unwrap();
    vpsctl(&format!("man {}", pages.path().display())).says(0, "");
    assert!(
        std::fs::read_to_string(pages.path().join("vpsctl-node-drain.1"))
            .unwrap()
            .contains("dry\\-run")
    );
}

#[test]
fn doctor_gives_hints_and_succeeds_despite_warnings() {
    let controller = controller();
    let vpsctl = |line: &str| common::run(&controller.address, &words(line));
    let said = vpsctl("doctor");
    said.says(0, "");
    assert!(
        said.stdout.contains("hint: require TLS and tokens: vpsctl cluster require-tls"),
        "{}",
        said.stdout
    );
    assert!(said.stdout.ends_with("2 warnings, 0 errors\n") && !said.stdout.contains("capacity"));
    assert!(vpsctl("doctor --all").stdout.contains("cluster, capacity: "));
    assert!(vpsctl("doctor --node typo").stderr.contains("typo"));
}

#[test]
fn a_support_bundle_has_the_controllers_log_and_replaces_no_file() {
    let (controller, directory) = (controller(), tempfile::tempdir().unwrap());
    let file = directory.path().join("bundle.tar.gz").display().to_string();
    common::run(&controller.address, &["support-bundle", &file]).says(0, "");
    let tar = |arguments: &[&str]| {
        let output = Command::new("tar").args(["-zf", &file]).args(arguments).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let names = tar(&["-t"]);
    for name in ["controllers/1/hardware.txt", "doctor.txt", "events.txt", "pools.json"] {
        assert!(names.contains(name) && !names.contains("missing"), "{names}");
    }
    assert!(tar(&["-xO", "drover-support/controllers/1/log.txt"]).contains(" INFO "));
    assert!(common::run(&controller.address, &["support-bundle", &file]).stderr.contains("exists"));
}

#[test]
fn the_doctor_warns_before_a_full_history_refuses_changes() {
    let controller = Controller::spawn_with(&["--history-max", "5"]);
    controller.wait_for_leader();
    let vpsctl = |line: &str| common::run(&controller.address, &words(line));
    // Each call stores its request id in the history.
    for number in 1..=4 {
        assert!(!vpsctl("doctor").stdout.contains("history"));
        vpsctl(&format!("tenant create t{number}")).says(0, "");
    }
    assert!(vpsctl("doctor").says(0, "").stdout.contains("4 of at most 5 operations"));
    vpsctl("tenant create t5").says(0, "");
    vpsctl("tenant create t6").says(4, "raise --history-max");
    assert!(vpsctl("doctor").says(1, "").stdout.contains("hint: raise --history-max"));
}

#[test]
fn a_hung_controller_does_not_block_failover() {
    let controller = controller();
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let members = format!("{},{}", hanging.local_addr().unwrap(), controller.address);
    common::run(&members, &words("tenant create acme")).says(0, "");
}
