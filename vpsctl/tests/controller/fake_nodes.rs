//! Two simulated nodes, and the image `debian`.

use std::time::Instant;

use tokio::runtime::Runtime;

use super::{Controller, WAIT_MAX, agent};

/// The nodes run until the result is dropped.
pub(super) fn start(cluster: &Controller) -> (Runtime, [agent::Agent; 2]) {
    start_with(cluster, &agent::Shared::default())
}

/// Starts only the nodes: a drain would wait for the image to be copied.
pub(super) fn start_empty(
    cluster: &Controller,
    hosts: &agent::Shared,
) -> (Runtime, [agent::Agent; 2]) {
    let runtime = Runtime::new().unwrap();
    hosts.lock().unwrap().has_pool = true;
    let agents = ["a", "b"].map(|name| {
        let _entered = runtime.enter();
        let hosts = hosts.lock().unwrap();
        hosts.add(name, String::new());
        drover_fleet::serve(&hosts.fleet, name).unwrap();
        hosts.connect(name, vec![cluster.address.clone()])
    });
    let deadline = Instant::now() + WAIT_MAX;
    while cluster.run(&["pool", "list", "-o", "name"]).stdout.lines().count() < 2 {
        assert!(Instant::now() < deadline, "the nodes have not reported their pools");
    }
    (runtime, agents)
}

fn start_with(cluster: &Controller, hosts: &agent::Shared) -> (Runtime, [agent::Agent; 2]) {
    let nodes = start_empty(cluster, hosts);
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(1 << 20).unwrap();
    let path = file.path().to_str().unwrap();
    cluster
        .run(&[
            "image",
            "import",
            "debian",
            "--format",
            "raw",
            "--file",
            path,
            "--visibility=public",
        ])
        .says(0, "");
    nodes
}

/// A controller with the two nodes.
pub(super) struct Cluster {
    // Dropped before the controller.
    _nodes: (Runtime, [agent::Agent; 2]),
    controller: Controller,
}

impl Cluster {
    pub(super) fn start() -> Self {
        Self::with_machine_version(4)
    }

    pub(super) fn with_machine_version(version: u32) -> Self {
        let (controller, hosts) = (Controller::start(), agent::Shared::default());
        hosts.lock().unwrap().machine_version = version;
        hosts.lock().unwrap().has_firmware = true;
        Self { _nodes: start_with(&controller, &hosts), controller }
    }

    /// Also has the running domain `web1` on node `a`, with a disk of 1 GiB.
    pub(super) fn with_domain() -> Self {
        let cluster = Self::start();
        cluster.ok("domain create web1 --node=a --memory=128MiB --disk=image=debian,size=1GiB");
        cluster
    }
}

impl std::ops::Deref for Cluster {
    type Target = Controller;

    fn deref(&self) -> &Controller {
        &self.controller
    }
}
