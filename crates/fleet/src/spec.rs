//! The hardware and software of a simulated node.

use drover_proto::agent::v1::{Hello, TunnelEndpoint};
use drover_proto::v1::{NodeCapacity, PoolKind, PoolState};
use drover_types::MachineVersion;

/// The real agent's default overcommit ratio.
const VCPUS_PER_CORE: u32 = 4;

/// The description of a node.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// The node's bare id, such as `host1`.
    pub id: String,
    /// The host's cores.
    pub cores: u32,
    /// The host's physical memory.
    pub memory_bytes: u64,
    /// Its storage pools.
    pub pools: Vec<PoolSpec>,
    /// The link's speed in each direction. Between unlimited links (`None`), migrations and copies
    /// complete at once, unless they have a bandwidth limit.
    pub link_bytes_per_second: Option<u64>,
    /// The speed at which a copy compares a disk with its base, if the link is limited too.
    pub compared_bytes_per_second: u64,
    /// The size of its live migrations after compression, in percent.
    pub compressed_percent: u64,
    /// Whether its VMMs add vCPUs, memory and interfaces to a running guest.
    pub supports_hot_add: bool,
    /// Whether its VMMs attach and detach the disks of a running guest.
    pub supports_hot_plug: bool,
    /// Whether it reports guests' uptime, which makes any two views of a running domain differ.
    pub reports_uptime: bool,
    /// Whether its sessions report the time. A test with an accelerated controller turns that off.
    pub reports_clock: bool,
    /// The agent's first message, with its capacity, address and features. The node fills in the
    /// boot id and what it knows of the cluster.
    pub hello: Hello,
}

impl NodeSpec {
    /// A node with every feature, four vCPUs for each core, no pool and an unlimited link. Its
    /// cluster is `lab`, and its address `ID:7401`.
    pub fn new(id: &str, cores: u32, memory_bytes: u64) -> Self {
        let vcpus = cores * VCPUS_PER_CORE;
        let capacity =
            NodeCapacity { vcpus, memory_bytes, bios: true, uefi: true, xen: true, tpm: true };
        let number = id.bytes().fold(0, |sum, byte| (sum * 257 + u64::from(byte)) % (1 << 48));
        let hello = Hello {
            cluster_id: "lab".into(),
            node: format!("nodes/{id}"),
            node_uid: format!("00000000-0000-4000-8000-{number:012x}"),
            address: format!("{id}:7401"),
            capacity: Some(capacity),
            agent_version: "simulated".into(),
            kernel_version: "simulated".into(),
            default_bridge: "br0".into(),
            machine_version: MachineVersion::LATEST.number(),
            can_recover: true,
            takes_changes: true,
            supports_failover: true,
            network_version: 3,
            import_version: 1,
            features: drover_proto::AGENT_FEATURES.map(String::from).into(),
            tunnel: Some(TunnelEndpoint {
                address: "127.0.0.1".into(),
                wireguard_key: "simulated".into(),
            }),
            uplinks: vec!["eth0".into()],
            ..Hello::default()
        };
        Self {
            id: id.into(),
            cores,
            memory_bytes,
            pools: Vec::new(),
            link_bytes_per_second: None,
            compared_bytes_per_second: 1_200_000_000,
            compressed_percent: 100,
            supports_hot_add: true,
            supports_hot_plug: true,
            reports_uptime: true,
            reports_clock: true,
            hello,
        }
    }

    /// Adds a pool.
    pub fn with_pool(mut self, pool: PoolSpec) -> Self {
        self.pools.push(pool);
        self
    }

    /// Limits the link's speed.
    pub fn with_link(self, bytes_per_second: u64) -> Self {
        Self { link_bytes_per_second: Some(bytes_per_second), ..self }
    }
}

/// The description of a storage pool.
#[derive(Clone, Debug)]
pub struct PoolSpec {
    /// The pool's id on its node.
    pub id: String,
    /// The kind that the node reports.
    pub kind: PoolKind,
    /// The physical size.
    pub size_bytes: u64,
    /// The ratio of the volumes' virtual sizes to `size_bytes` that the operator allows.
    pub overcommit: f64,
    /// Space that is used by data other than volumes and snapshots.
    pub other_bytes: u64,
    /// Pools with the same non-empty value have the same contents.
    pub shared_uid: String,
    /// The state to report regardless of the usage.
    pub forced_state: Option<PoolState>,
}

impl PoolSpec {
    /// An empty local LVM thin pool without overcommit.
    pub fn new(id: &str, size_bytes: u64) -> Self {
        Self {
            id: id.into(),
            kind: PoolKind::Lvm,
            size_bytes,
            overcommit: 1.0,
            other_bytes: 0,
            shared_uid: String::new(),
            forced_state: None,
        }
    }
}
