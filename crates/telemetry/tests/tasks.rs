//! The supervision of tasks. A panic is recorded for the whole process, so these tests have a program
//! of their own.

use std::collections::BTreeSet;
use std::fs;
use std::future::pending;
use std::path::Path;
use std::process::Command;

use drover_telemetry::tasks;

/// The crates that run inside the daemons and start tasks for them.
const SOURCES: [&str; 3] = ["controller/src", "crates/identity/src", "node-agent/src"];
const SPAWNS: [&str; 5] =
    ["tokio::spawn(", "task::spawn(", "runtime.spawn(", "thread::spawn(", "thread::Builder"];

/// The files that start unsupervised tasks, by the reason why a panic there must not end the daemon.
const UNSUPERVISED: [(&str, &[&str]); 6] = [
    (
        "It serves one call or connection, which then fails",
        &[
            "controller/src/api/handlers/catalog/mod.rs",
            "controller/src/api/handlers/changes.rs",
            "controller/src/api/handlers/events.rs",
            "controller/src/api/handlers/images/import.rs",
            "controller/src/api/handlers/operations.rs",
            "controller/src/api/oidc/discovery.rs",
            "controller/src/api/handlers/snapshots.rs",
            "controller/src/api/handlers/usage.rs",
            "controller/src/api/handlers/volume_write.rs",
            "controller/src/raft/service.rs",
            "controller/src/api/handlers/agent_session/run.rs",
            "controller/src/web/hetzner/mod.rs",
            "controller/src/web/mod.rs",
            "crates/identity/src/accept.rs",
            "crates/identity/src/admission.rs",
            "node-agent/src/checks/mod.rs",
            "node-agent/src/console/mod.rs",
            "node-agent/src/storage/images.rs",
            "node-agent/src/storage/import.rs",
            "node-agent/src/storage/read_volume.rs",
            "node-agent/src/storage/replica/serve.rs",
            "node-agent/src/storage/write_volume.rs",
        ],
    ),
    (
        "It works for one domain, volume or job",
        &[
            "node-agent/src/domain/allocation.rs",
            "node-agent/src/domain/catch_up.rs",
            "node-agent/src/domain/handoff.rs",
            "node-agent/src/domain/quiesce.rs",
            "node-agent/src/domain/save.rs",
            "node-agent/src/jobs/failover_hook.rs",
            "node-agent/src/jobs/mod.rs",
            "node-agent/src/net/dhcp/mod.rs",
            "node-agent/src/net/floating.rs",
            "node-agent/src/net/metadata/mod.rs",
            "node-agent/src/net/routing/nat/transfer.rs",
            "node-agent/src/storage/copy_volume.rs",
            "node-agent/src/storage/fetch_image.rs",
            "node-agent/src/storage/take_snapshot.rs",
        ],
    ),
    ("It is part of one call's connection", &["crates/identity/src/scoped.rs"]),
    ("It is joined at once, while the agent exits", &["node-agent/src/net/tap_socket.rs"]),
    (
        "It handles one batch of callers' data, and the next batch gets a new task",
        &["controller/src/api/pipeline/audit.rs", "controller/src/api/background/webhooks.rs"],
    ),
    (
        "It reports its failure to the Raft member, or is wrapped in tasks::essential",
        &["controller/src/raft/node.rs", "controller/src/raft/transport.rs"],
    ),
];

#[test]
fn every_other_task_is_supervised() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let listed: BTreeSet<_> = UNSUPERVISED.iter().flat_map(|(_, files)| *files).copied().collect();
    let (mut paths, mut unlisted) = (SOURCES.map(|dir| root.join(dir)).to_vec(), Vec::new());
    while let Some(path) = paths.pop() {
        if path.file_stem().is_some_and(|stem| stem == "tests" || stem == "bench") {
            continue;
        }
        if path.is_dir() {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
        let text = text.replace("pub(super) mod tests {", "mod tests {");
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let name = path.strip_prefix(root).unwrap().to_str().unwrap();
        if SPAWNS.iter().any(|call| code.contains(call)) && !listed.contains(name) {
            unlisted.push(name.to_owned());
        }
    }
    assert!(
        unlisted.is_empty(),
        "start the tasks of {unlisted:?} with drover_telemetry::tasks, or list the files above"
    );
}

/// Runs this program again as a daemon in which one task or thread panics.
#[test]
fn a_panic_in_an_essential_task_or_thread_ends_the_daemon() {
    const KIND: &str = "DROVER_TEST_PANIC_IN";
    if let Ok(kind) = std::env::var(KIND) {
        let _logs = drover_telemetry::init("daemon", None).unwrap();
        let daemon = async {
            match kind.as_str() {
                "task" => drop(tasks::spawn("billing", async { panic!("hour {}", 25) })),
                _ => tasks::thread("billing", || panic!("hour 25")).unwrap(),
            }
            pending::<()>().await;
        };
        let ended = tokio::runtime::Runtime::new().unwrap().block_on(tasks::supervise(daemon));
        return println!("{}", ended.unwrap_err());
    }
    for kind in ["task", "thread"] {
        let mut daemon = Command::new(std::env::current_exe().unwrap());
        let output = daemon.args(["--nocapture", "ends_the_daemon"]).env(KIND, kind).output();
        let output = output.unwrap();
        let (out, log) = (String::from_utf8(output.stdout), String::from_utf8(output.stderr));
        assert!(out.unwrap().contains("the task \"billing\" panicked: hour 25"), "{kind}");
        let is_logged = |line: &str| line.contains("ERROR") && line.contains("hour 25");
        assert!(log.unwrap().lines().any(is_logged), "{kind}");
    }
}

#[tokio::test]
async fn other_ends_of_tasks_leave_the_daemon_running() {
    let daemon = async {
        tasks::spawn("finishes", async {}).await.unwrap();
        let cancelled = tasks::spawn("is cancelled", pending::<()>());
        cancelled.abort();
        assert!(cancelled.await.unwrap_err().is_cancelled());
        let call = tasks::spawn("server", async { tokio::spawn(async { panic!("input") }).await });
        assert!(call.await.unwrap().unwrap_err().is_panic());
        let mut attempts = 0;
        tasks::restarting("guest", || {
            attempts += 1;
            async move {
                assert!(attempts > 1, "a guest's packet");
                attempts
            }
        })
        .await
    };
    assert_eq!(tasks::supervise(daemon).await, Ok(2));
    assert_eq!(tasks::supervise(tokio::task::yield_now()).await, Ok(()));
}
