//! Metrics and the diagnosis, with the real history service of two agents.

use drover_agent::history::{self, Histories, HistoryServer, Owner, Reading};
use drover_agent::state::records::AgentDirs;
use drover_identity::Dialer;
use drover_proto::agent::v1::history_service_server::HistoryServiceServer;
use drover_proto::v1::Consumed;
use drover_proto::vmm::v1::VmmStatus;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::*;

const WEB: &str = "domains/web";

/// A fake agent whose address is that of a real history service.
struct Node {
    name: String,
    histories: Histories,
    dirs: AgentDirs,
    _directory: tempfile::TempDir,
    _agent: Agent,
}

impl Node {
    /// An old agent has no history service.
    async fn start(id: &str, is_old: bool, controllers: &Controllers, hosts: &Shared) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let dirs = AgentDirs { state: directory.path().into(), run: directory.path().into() };
        let histories = Histories::new(&dirs.state);
        let server = HistoryServer {
            histories: histories.clone(),
            dirs: dirs.clone(),
            dialer: Dialer::plain(),
        };
        let service = (!is_old).then(|| HistoryServiceServer::new(server));
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = incoming.local_addr().unwrap().to_string();
        tokio::spawn(Server::builder().add_optional_service(service).serve_with_incoming(incoming));
        let mut agent = agent::start_at(id, address, controllers.addresses(), hosts);
        within("a session", agent.status.wait_for(|status| status.sessions > 0)).await.unwrap();
        Self { name: format!("nodes/{id}"), histories, dirs, _directory: directory, _agent: agent }
    }

    /// Records two seconds at this CPU load, some minutes ago.
    fn record(&self, uid: &str, minutes_ago: u64, percent: u64) {
        self.histories.hold(uid);
        for running_ms in [0, 2000] {
            let cpu_ms = running_ms * percent / 100;
            let used = Consumed { running_ms, vcpu_ms: running_ms, cpu_ms, ..Consumed::default() };
            let status = VmmStatus { consumed: Some(used), ..VmmStatus::default() };
            let owner = Owner { domain: WEB.into(), tenant: "acme".into() };
            let reading = Reading { status, ..Reading::default() };
            self.histories.record(uid, owner, reading, history::now() - 60 * minutes_ago);
        }
    }

    /// Offers a history as after its domain has left. Returns whether the node still has it.
    async fn keeps(&self, uid: &str, controllers: &Controllers) -> bool {
        // This ends the backoff of an earlier offer.
        self.histories.hold(uid);
        self.histories.release(uid);
        self.histories.offer(&self.name, controllers.client(1).channel()).await.unwrap();
        self.dirs.state.join("history").join(uid).exists()
    }
}

/// The domain `web` of the tenant `acme` runs on the first node. The third has an old agent.
struct Cluster {
    controllers: Controllers,
    nodes: Vec<Node>,
    admin: Rest,
    acme: Rest,
    other: Rest,
    uid: String,
    _agents: [Agent; 2],
}

impl Cluster {
    async fn start() -> Self {
        let controllers = Controllers::start(1).await;
        let (admin, hosts, agents) = shop(&controllers).await;
        let mut nodes = Vec::new();
        for id in ["host7", "host8", "old"] {
            nodes.push(Node::start(id, id == "old", &controllers, &hosts).await);
        }
        admin.until("pools", |answer| items(&answer["pools"]).len() == 5).await;
        admin.ok("POST tenants", json!({"tenant": {"name": "tenants/other"}})).await;
        let spec = json!({
            "vcpus": 1, "memoryBytes": 32 * MIB, "labels": {"tenant": "acme"},
            "disks": [{"image": "images/debian"}], "interfaces": [{"network": "networks/lan"}],
        });
        let create = json!({"domain": {"name": WEB, "spec": spec}, "node": "nodes/host7"});
        admin.run("POST domains", create).await;
        let uid = text(&admin.becomes(WEB, "RUNNING").await["uid"]);
        let token =
            |id: &str| json!({"name": format!("tokens/{id}"), "role": "ROLE_TENANT", "tenant": id});
        let (acme, other) = (admin.with(token("acme")).await, admin.with(token("other")).await);
        Self { controllers, nodes, admin, acme, other, uid, _agents: agents }
    }

    async fn migrate(&self, node: &str) {
        let done = self.admin.run("POST domains/web:migrate", json!({"toNode": node})).await;
        assert_eq!(done["state"], "OPERATION_STATE_SUCCEEDED", "{done}");
    }

    async fn update(&self, mask: &str, spec: Value) {
        let request = json!({"domain": {"spec": spec}, "updateMask": mask});
        self.admin.ok("PATCH domains/web", request).await;
    }
}

async fn loads(client: &Rest) -> Vec<f64> {
    let metrics = client.get("domains/web/metrics").await;
    items(&metrics["points"]).iter().map(|point| point["cpuPercent"].as_f64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_follow_the_domain_and_end_with_it() {
    let cluster = Cluster::start().await;
    let Cluster { controllers, nodes, admin, acme, other, uid, .. } = &cluster;
    nodes[0].record(uid, 30, 10);
    assert_eq!(loads(acme).await, [10.0]);
    other.refuses("GET domains/web/metrics", json!({}), "404").await;
    acme.refuses("GET domains/web/metrics?range=9", json!({}), "400").await;
    assert!(nodes[0].keeps(uid, controllers).await, "the domain has no other node");

    cluster.migrate("nodes/host8").await;
    nodes[1].record(uid, 20, 20);
    assert!(!nodes[0].keeps(uid, controllers).await);
    assert_eq!(loads(acme).await, [10.0, 20.0]);

    admin.run("POST domains/web:stop", json!({"force": true})).await;
    cluster.migrate("nodes/old").await;
    assert!(nodes[1].keeps(uid, controllers).await, "an old agent cannot fetch it");
    let refused = refusal(&acme.call("GET domains/web/metrics", json!({})).await);
    assert!(refused.contains("AGENT_TOO_OLD") && !refused.contains("nodes/"), "{refused}");

    cluster.migrate("nodes/host7").await;
    nodes[0].histories.hold(uid);
    assert!(!nodes[1].keeps(uid, controllers).await);
    assert_eq!(loads(acme).await, [10.0, 20.0]);

    cluster.update("spec.labels", json!({"labels": {"tenant": "other"}})).await;
    assert_eq!(loads(other).await, [0.0; 0]);
    admin.run("DELETE domains/web", json!({})).await;
    assert!(!nodes[0].keeps(uid, controllers).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_learns_why_its_server_is_unreachable() {
    let cluster = Cluster::start().await;
    let Cluster { nodes, admin, acme, other, uid, .. } = &cluster;
    let errors = async |query: &str| {
        let diagnosis = acme.get(&format!("domains/web/diagnosis{query}")).await;
        let all = diagnosis.to_string();
        assert!(!all.contains("host7") && !all.contains("secret"), "{all}");
        let checks = items(&diagnosis["checks"]).iter();
        let failed = checks.filter(|check| check["verdict"] == "VERDICT_ERROR");
        let rule = |check: &Value| check["firewallRule"].as_u64().unwrap_or(0);
        failed.map(|check| format!("{} {}", text(&check["check"]), rule(check))).collect::<Vec<_>>()
    };
    assert_eq!(errors("").await, [""; 0]);
    other.refuses("GET domains/web/diagnosis", json!({}), "404").await;
    acme.refuses("GET domains/web/diagnosis?source=here", json!({}), "400").await;

    let drop = |port: &str| {
        json!({"direction": "FIREWALL_DIRECTION_INCOMING", "action": "FIREWALL_ACTION_DROP",
               "protocol": "FIREWALL_PROTOCOL_TCP", "ports": [port]})
    };
    cluster.update("spec.firewall", json!({"firewall": {"rules": [drop("80"), drop("22")]}})).await;
    cluster.update("spec.providerRules", json!({"providerRules": {"rules": [drop("445")]}})).await;
    assert_eq!(errors("").await, ["firewall 2"]);
    assert_eq!(errors("?port=445").await, ["provider_firewall 0"]);

    let files = nodes[0].dirs.domain(uid);
    std::fs::create_dir_all(&files.out).unwrap();
    std::fs::write(files.out.join("console.log"), "Kernel panic - not syncing: secret\n").unwrap();
    for (tenant, expected) in [("earlier\n", &[][..]), ("acme\n", &["boot 0"])] {
        std::fs::write(files.dir.join("run-tenant"), tenant).unwrap();
        assert_eq!(errors("?port=443").await, expected);
    }

    cluster.migrate("nodes/old").await;
    assert_eq!(errors("").await, ["firewall 2"]);
    admin.ok("POST domains/web:suspend", json!({"reason": "unpaid"})).await;
    admin.becomes(WEB, "STOPPED").await;
    assert_eq!(errors("?port=443").await, ["account 0"]);
}
