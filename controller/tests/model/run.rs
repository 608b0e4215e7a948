//! One run: it performs each step on the cluster and on the model, and then checks the invariants.

use std::rc::Rc;

use drover_controller::api::access::rights::is_read;
use drover_controller::model::ImageRecord;
use drover_proto::Method as M;
use drover_proto::v1::{Firmware, ImageDetails, ImageKind, ImageVisibility};
use serde_json::{Value, json};

use super::cluster::{Cluster, Site};
use super::expected::{Image, Model, System};
use super::invariants::accounts::{self, Books};
use super::invariants::statements::Charges;
use super::invariants::{
    Invariant, backups, content, ensure, isolation, listing, marks, ports, replicas,
};
use super::sim::{Node, Target};
use super::steps::{Call, Interruption, Step, plan, price_list};
use super::{MIB, Milestone, Milestones, START, number};
use crate::billing::{merged, text};

/// The provider's images: the id, the firmware and the kind.
const IMAGES: [(&str, Firmware, ImageKind); 4] = [
    ("debian", Firmware::Unspecified, ImageKind::Disk),
    ("linux", Firmware::Bios, ImageKind::Disk),
    ("windows", Firmware::Uefi, ImageKind::Disk),
    ("installer", Firmware::Unspecified, ImageKind::Iso),
];

pub(super) struct Run {
    seed: u64,
    pub(super) site: Rc<Site>,
    pub(super) cluster: Cluster,
    /// A rehearsal, or the cluster that a restored one has replaced.
    pub(super) bystander: Option<Cluster>,
    pub(super) target: Target,
    pub(super) model: Model,
    /// The cluster's saved state, and the model and the charges at that time.
    pub(super) saved: Option<(Vec<u8>, Model, Charges)>,
    /// The index of the node that has failed last.
    pub(super) failed_node: usize,
    pub(super) books: Books,
    pub(super) charges: Charges,
    pub(super) last_answer: Value,
    pub(super) reached: Milestones,
    pub(super) steps: usize,
    bases: super::invariants::bases::SeenBases,
    pub(super) log: Vec<String>,
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() || std::env::var_os("DROVER_MODEL_LOG").is_some() {
            println!("{}\nrepeat with DROVER_MODEL_SEED={}", self.log.join("\n"), self.seed);
        }
    }
}

impl Run {
    /// Starts a cluster with staff, images, a network, a target, prices, plans and two tenants that
    /// can order.
    pub(super) async fn start(seed: u64) -> Self {
        let (site, mut model) = (Rc::<Site>::default(), Model::default());
        site.now.set(START);
        let mut images = IMAGES.map(|image| add_image(&mut model, image)).to_vec();
        let is_paravirtual = super::is_paravirtual(seed);
        images.extend(is_paravirtual.then(|| ImageRecord {
            id: "kernel".into(),
            digest: "f".repeat(64),
            visibility: ImageVisibility::Private.into(),
            ..ImageRecord::default()
        }));
        let nodes = Node::pair(["a", "b"], is_paravirtual);
        let mut run = Self {
            seed,
            cluster: Cluster::create(&site, &images, nodes).await,
            site,
            bystander: None,
            target: Target::new(),
            model,
            saved: None,
            failed_node: 0,
            books: Books::default(),
            charges: Charges::default(),
            last_answer: Value::Null,
            reached: Milestones::new(),
            steps: 0,
            bases: Default::default(),
            log: Vec::new(),
        };
        run.cluster.settle(&run.target).await;
        for role in ["billing", "operator", "support"] {
            let name = format!("tokens/{role}");
            let token = json!({"name": name, "role": format!("ROLE_{}", role.to_uppercase())});
            run.cluster.add_token(role, token).await;
        }
        let mut target = run.target.settings();
        target["keepDeleted"] = format!("{}s", backups::KEEP_DELETED).into();
        let calls = [
            (
                M::CreateNetwork,
                json!({"network": {"name": "networks/lan", "subnet": "10.0.0.0/24"}}),
            ),
            (M::CreateNetwork, ports::network()),
            (M::CreateBackupTarget, json!({"target": target})),
            (M::CreateTenant, json!({"tenant": {"name": "tenants/acme", "ordering": true}})),
            (M::CreateTenant, json!({"tenant": {"name": "tenants/bob", "ordering": true}})),
            (M::SetPriceList, price_list(1)),
        ];
        let plans = ["small", "big", "safe", "nat", "mirrored", "extra"].map(|id| {
            let mut plan = plan(id);
            plan["paravirtual"] = is_paravirtual.into();
            (M::CreatePlan, json!({"plan": plan}))
        });
        if is_paravirtual {
            let policy = json!({"policy": {"paravirtualKernel": "images/kernel"}});
            run.cluster.ok("admin", M::SetPolicy, policy).await;
        }
        for (method, request) in calls.into_iter().chain(plans) {
            let answer = run.cluster.ok("admin", method, request.clone()).await;
            run.apply(&Call::new("admin", method, request), &answer).await;
        }
        run.check().await;
        run
    }

    pub(super) async fn stop(&mut self) {
        self.cluster.stop().await;
        self.stop_bystander().await;
    }

    pub(super) async fn step(&mut self, step: Step) {
        self.steps += 1;
        self.model.last_caller.clear();
        self.site.now.update(|now| now + 1);
        let has_changed = match step {
            Step::Call(call) => self.call(&call).await,
            Step::Event(event) => {
                self.log.push(format!("{event:?}"));
                Box::pin(self.cause(event)).await
            }
        };
        if has_changed {
            Box::pin(self.check()).await;
        }
    }

    /// Makes a call, and waits for its operation. Returns false for a read.
    pub(super) async fn call(&mut self, call: &Call) -> bool {
        let Call { caller, method, request, interruption } = call;
        self.log.push(format!("{caller}: {method:?} {request}"));
        self.model.now = self.site.now.get();
        let mut answer = self.cluster.call(caller, *method, request).await;
        if let Some(customer) = self.model.tenants.get(caller) {
            isolation::check_secrets(&self.model, customer, "a response", &answer.to_string());
        }
        if answer["error"]["code"].is_number() {
            self.log.push(format!("    refused: {}", text(&answer["error"]["message"])));
            // Only a call that needs a node which is off may ask for a retry.
            let code = number(&answer["error"]["code"]);
            let is_degraded = self.cluster.nodes.iter().any(|node| node.is_off);
            assert!(code < 500 || code == 503 && is_degraded, "a settled cluster answers {answer}");
            self.model.judge_refusal(*method, request, &answer["error"]);
            return !is_read(*method);
        }
        if is_read(*method) {
            self.model.judge_success(caller, *method, request);
            return false;
        }
        let names = [&answer["name"], &answer["operation"]].map(text);
        let operation = names.into_iter().find(|name| name.starts_with("operations/"));
        self.interrupt(*interruption, operation.as_deref()).await;
        self.cluster.settle(&self.target).await;
        if let Some(name) = operation {
            let ended = self.cluster.ok("admin", M::GetOperation, json!({"name": name})).await;
            let owner = self.model.vpses.get(&text(&ended["target"])).map(|vps| vps.owner.clone());
            let owner = owner.or_else(|| self.model.tenants.get(caller).cloned());
            self.model.owners.extend(owner.map(|owner| (name.clone(), owner)));
            answer["operation"] = name.into();
            // These take effect when they are accepted, and complete when the node can.
            let is_decided = [M::ChangePlan, M::ResizeDomain, M::ResizeVolume, M::DeleteDomain]
                .contains(method)
                || text(&ended["error"]["message"]).starts_with("the disks were replaced");
            if ended["state"] != "OPERATION_STATE_SUCCEEDED" && !is_decided {
                self.log.push(format!("    failed: {}", text(&ended["error"]["message"])));
                return true;
            }
        }
        if *method == M::CaptureImage {
            let image = json!({"name": request["name"]});
            answer["image"] = self.cluster.ok("admin", M::GetImage, image).await;
        }
        self.model.judge_success(caller, *method, request);
        self.apply(call, &answer).await;
        self.last_answer = answer;
        true
    }

    /// The nodes have not seen the operation yet.
    async fn interrupt(&mut self, how: Option<Interruption>, operation: Option<&str>) {
        self.log.extend(how.map(|how| format!("    {how:?}")));
        match (how, operation) {
            (Some(Interruption::ControllerRestart), _) => self.cluster.restart().await,
            (Some(Interruption::Cancellation), Some(name)) => {
                self.cluster.call("operator", M::CancelOperation, &json!({"name": name})).await;
            }
            _ => {}
        }
    }

    async fn apply(&mut self, Call { caller, method, request, .. }: &Call, answer: &Value) {
        self.model.apply(caller, *method, request, answer);
        match method {
            M::CreateTenant => {
                let customer = self.model.customers.last().unwrap();
                let name = format!("tokens/{}{}", customer.tenant, customer.serial);
                let token = json!({"name": name, "role": "ROLE_TENANT", "tenant": customer.tenant});
                let token = merged(token, json!({"mayOrder": answer["ordering"]}));
                self.cluster.add_token(&customer.tenant, token).await;
            }
            M::RestoreBackup if request["allowRestart"] == true => {
                let then = &self.model.backups[&text(&request["name"])].vps;
                content::check_can_boot(&self.cluster, &then.uid);
            }
            M::AttachVolume => {
                let disks = &self.model.vpses[&text(&request["domain"])].disks;
                let has_moved = disks.iter().any(|disk| disk.node != disks[0].node);
                self.reached.extend(has_moved.then_some(Milestone::VolumeMove));
            }
            M::DrainNode => marks::check_drained(&self.cluster, &text(&request["name"])),
            M::VerifyBackup => {
                let (name, catalog) = (&request["name"], self.target.catalog().await);
                let opens = catalog.iter().any(|backup| backup["name"] == *name);
                ensure!(Invariant::Backups, opens, "the master key cannot open {name}");
            }
            _ => {}
        }
    }

    /// Runs the background work that is due, checks the invariants, and lets the guests write.
    async fn check(&mut self) {
        let Self { cluster, model, target, reached, site, .. } = self;
        cluster.settle(target).await;
        model.now = site.now.get();
        let mut domains = content::check(cluster, model, reached).await;
        model.apply_contracts();
        let revision = cluster.revision();
        cluster.run_schedules(target).await;
        backups::check(cluster, model, target, reached).await;
        if cluster.revision() != revision {
            domains = content::check(cluster, model, reached).await;
        }
        let floating = listing(cluster, M::ListFloatingAddresses).await;
        replicas::check(cluster, model, &domains).await;
        self.bases.check(cluster, model);
        marks::check(cluster);
        isolation::check_guests(cluster, model, &floating);
        ports::check(cluster, model).await;
        isolation::check_lists(cluster, model, self.steps).await;
        accounts::check_contracts(cluster, model, &domains);
        accounts::check_settings(cluster, model, &domains);
        accounts::check_pools(cluster, model).await;
        self.books.check_quotas(cluster, model, (&domains, &floating)).await;
        self.books.check_usage(cluster, model, &floating).await;
        model.now = site.now.get();
        self.charges.check(cluster, model, &floating).await;
        content::let_guests_write(cluster, model);
        Box::pin(self.check_bystander()).await;
    }
}

fn add_image(model: &mut Model, (id, firmware, kind): (&str, Firmware, ImageKind)) -> ImageRecord {
    let (content, is_windows) = (format!("{:e>64}", model.next_serial()), id == "windows");
    let system =
        System { firmware: firmware.as_str_name().into(), is_windows, ..System::default() };
    let image = Image { content: content.clone(), size_bytes: MIB, system, ..Image::default() };
    model.images.insert(format!("images/{id}"), image);
    let os_family = if is_windows { "windows" } else { "" }.into();
    ImageRecord {
        id: id.into(),
        digest: content,
        size_bytes: MIB,
        kind: kind.into(),
        details: Some(ImageDetails { os_family, firmware: firmware.into(), ..Default::default() }),
        ..ImageRecord::default()
    }
}
