//! The routes and the metadata in the assignments of a private network's guests.

use drover_proto::agent::v1::Assignment;
use drover_proto::v1::{
    MetadataService, Network, NetworkInterface, NetworkMode, ResourceMetadata, Route, Settings,
    Upstream,
};
use drover_types::{ManagedBridge, NodeId};

use super::super::harness::{new_domain, split};
use super::site::Site;
use crate::model::{NetworkRecord, ResourceKind, SettingsRecord, World};
use crate::store::Txn;
use crate::workflows::domain::create::create_domain;
use crate::workflows::engine::desired::DesiredTracker;

fn route(destination: &str, gateway: &str) -> Route {
    Route { destination: destination.into(), gateway: gateway.into() }
}

/// `gate`, which belongs to the provider, and `inner`, a tenant's domain, on node `a`.
fn site() -> Site {
    let mut site = Site::new(Upstream::Bgp);
    let bridge = ManagedBridge::Private(5).to_string();
    let (subnet, mode) = ("10.9.0.0/24".into(), NetworkMode::Private.into());
    site.add_network("lan", Network { subnet, mode, bridge: bridge.clone(), ..Network::default() });
    for (id, address) in [("gate", "10.9.0.2"), ("inner", "10.9.0.3")] {
        let mut new = new_domain(id, Some("a"));
        new.spec.interfaces = vec![NetworkInterface {
            network: "networks/lan".into(),
            bridge: bridge.clone(),
            addresses: vec![address.into()],
            ..NetworkInterface::default()
        }];
        new.spec.labels.extend((id == "inner").then(|| ("tenant".into(), "acme".into())));
        site.sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    }
    site.wait(1);
    site
}

/// Follows node `a` as a leader does, by applying each change to its world.
struct Session(World, DesiredTracker);

impl Session {
    fn new(site: &Site) -> Self {
        let mut session = Self(World::load(&site.sim.view()), DesiredTracker::default());
        session.1.changes(&session.0, &NodeId::trusted("a"));
        session
    }

    /// Commits the transaction, and returns the assignments that are sent again.
    fn sent(&mut self, site: &mut Site, txn: &Txn) -> Vec<Assignment> {
        assert!(site.sim.commit(txn));
        self.0 = self.0.after(txn);
        let parts = self.1.changes(&self.0, &NodeId::trusted("a")).unwrap_or_default();
        parts.into_iter().flat_map(|part| part.domains).collect()
    }
}

fn change_network(site: &Site, change: impl FnOnce(&mut NetworkRecord)) -> Txn {
    let mut record = site.sim.view().get::<NetworkRecord>("lan").unwrap().value;
    change(&mut record);
    Txn::new().put(&record)
}

fn set_service(enabled: bool) -> Txn {
    let metadata_service = Some(MetadataService { enabled, address: "198.51.100.254".into() });
    let settings = Some(Settings { metadata_service, ..Settings::default() });
    Txn::new().put(&SettingsRecord { id: "settings".into(), settings })
}

fn assert_refused_by_an_older_agent(site: &mut Site, feature: &str, words: &str) {
    site.register("b", |hello| hello.features.retain(|name| name != feature));
    let refusal = site.sim.migrate("inner", "b").unwrap_err().to_string();
    assert!(refusal.contains(words), "{refusal}");
}

#[test]
fn a_new_route_reaches_running_guests_and_its_gateway() {
    let mut site = site();
    let mut session = Session::new(&site);
    let routes = vec![route("0.0.0.0/0", "10.9.0.2"), route("10.100.0.0/16", "10.9.0.9")];
    let txn = change_network(&site, |it| it.network.as_mut().unwrap().routes.clone_from(&routes));
    let [gate, inner] = &session.sent(&mut site, &txn)[..] else { panic!("both are sent") };
    let routes_of = |it: &Assignment| it.spec.as_ref().unwrap().interfaces[0].routes.clone();
    assert_eq!((routes_of(gate), routes_of(inner)), (routes.clone(), routes));
    assert_refused_by_an_older_agent(&mut site, "guest-routes", "routes in private networks");
}

#[test]
fn only_tenants_guests_get_metadata_and_it_follows_the_rows() {
    let mut site = site();
    let mut session = Session::new(&site);
    let [inner] = &session.sent(&mut site, &set_service(true))[..] else { panic!("one is sent") };
    let metadata = inner.guest_metadata.as_ref().unwrap();
    let number = |kind, id| session.0.resource(kind, id).unwrap().number();
    assert_eq!(metadata.number, number(ResourceKind::Domain, "inner"));
    let network = &metadata.private_networks[0];
    assert_eq!(network.number, number(ResourceKind::Network, "lan"));
    assert_eq!(
        [&metadata.address, &metadata.host_name, &metadata.public_ipv4, &network.gateway],
        ["198.51.100.254", "inner", "", "10.9.0.1"]
    );

    let renamed = ResourceMetadata { display_name: "backend".into(), ..Default::default() };
    let txn = change_network(&site, |record| record.metadata = Some(renamed));
    let sent = session.sent(&mut site, &txn).remove(0).guest_metadata.unwrap();
    assert_eq!(sent.private_networks[0].display_name, "backend");

    assert_refused_by_an_older_agent(&mut site, "metadata", "the metadata service");
    assert!(session.sent(&mut site, &set_service(false))[0].guest_metadata.is_none());
}
