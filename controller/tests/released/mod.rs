//! Opens data directories written by released versions.
//!
//! `stores/` holds one per supported version. Each was written by that version's
//! [`a_store_is_kept`], which kills the controller in the middle of a migration.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use drover_proto::v1::image_service_client::ImageServiceClient;
use drover_proto::v1::network_service_client::NetworkServiceClient;
use drover_proto::v1::snapshot_service_client::SnapshotServiceClient;
use drover_proto::v1::volume_service_client::VolumeServiceClient;
use drover_proto::v1::{
    CreateNetworkRequest, CreateSnapshotRequest, CreateVolumeRequest, Disk, DomainState,
    GetImageRequest, GetNetworkRequest, GetSnapshotRequest, GetVolumeRequest,
    ListOperationsRequest, MigrateDomainRequest, Network, NetworkInterface, OperationState,
    SnapshotState, StopDomainRequest, Volume,
};

use crate::images::world;
use crate::service::{Controllers, agent, create, within};

const MIB: u64 = 1 << 20;
const REQUEST_ID: &str = "11111111-2222-4333-8444-555555555555";

fn stores() -> PathBuf {
    Path::new("tests/released/stores").canonicalize().expect("cargo runs tests in the crate")
}

fn tar(words: &[&str], file: &Path, dir: &Path) {
    let status = Command::new("tar").args(words).arg(file).arg("-C").arg(dir).arg(".").status();
    assert!(status.unwrap().success(), "tar {words:?} {}", file.display());
}

/// Writes a data directory with rows of every kind, as this version writes them.
///
/// `DROVER_KEEP_STORE=NAME cargo test -p drover-controller --test api -- --ignored a_store_is_kept`
#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes the store of a release into tests/released/stores"]
async fn a_store_is_kept() {
    let name = std::env::var("DROVER_KEEP_STORE").expect("DROVER_KEEP_STORE names the release");
    let world = world().await;
    let client = world.controllers.client(1);
    let lan =
        Network { name: "networks/lan".into(), subnet: "10.0.0.0/24".into(), ..Network::default() };
    let request = CreateNetworkRequest { network: Some(lan), ..Default::default() };
    NetworkServiceClient::new(client.channel()).create_network(request).await.unwrap();
    world.import("images/deb").await;
    // After the import, which only node a can serve.
    let _b = agent::start("b", world.controllers.addresses(), &world.hosts);

    for (id, runs) in [("web", true), ("idle", false)] {
        let mut request = create(id, "a");
        let spec = request.domain.as_mut().unwrap().spec.as_mut().unwrap();
        spec.disks = vec![Disk { size_bytes: 2 * MIB, ..Disk::default() }];
        spec.labels = [("tier".to_owned(), id.to_owned())].into();
        spec.interfaces =
            vec![NetworkInterface { network: "networks/lan".into(), ..Default::default() }];
        let made = client.domains().create_domain(request).await.unwrap().into_inner();
        assert_eq!(client.wait(&made.name).await.state(), OperationState::Succeeded);
        if !runs {
            let name = format!("domains/{id}");
            let stop = StopDomainRequest { name, force: true, ..Default::default() };
            let stop = client.domains().stop_domain(stop).await.unwrap().into_inner();
            assert_eq!(client.wait(&stop.name).await.state(), OperationState::Succeeded);
        }
    }
    let snapshot = CreateSnapshotRequest {
        name: "snapshots/one".into(),
        domain: "domains/idle".into(),
        request_id: REQUEST_ID.into(),
    };
    let mut snapshots = SnapshotServiceClient::new(client.channel());
    let taken = snapshots.create_snapshot(snapshot).await.unwrap().into_inner();
    assert_eq!(client.wait(&taken.name).await.state(), OperationState::Succeeded);
    let volume = Volume { name: "volumes/data".into(), size_bytes: MIB, ..Volume::default() };
    let request = CreateVolumeRequest { volume: Some(volume), ..Default::default() };
    let mut volumes = VolumeServiceClient::new(client.channel());
    let made = volumes.create_volume(request).await.unwrap().into_inner();
    assert_eq!(client.wait(&made.name).await.state(), OperationState::Succeeded);

    world.hosts.lock().unwrap().hold(true);
    let request = MigrateDomainRequest {
        name: "domains/web".into(),
        to_node: "nodes/b".into(),
        ..Default::default()
    };
    client.domains().migrate_domain(request).await.unwrap();
    within("the copying", async {
        while client.domain("web").await.state() != DomainState::Migrating {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let mut world = world;
    world.controllers.kill(1).await;
    std::fs::create_dir_all(stores()).unwrap();
    let file = stores().join(format!("{name}.tar.xz"));
    tar(&["--exclude=LOG*", "-cJf"], &file, world.controllers.data_dir(1));
}

/// All stored data is readable, and unfinished operations complete.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_of_each_release_opens_whole() {
    let mut count = 0;
    for file in std::fs::read_dir(stores()).unwrap() {
        let file = file.unwrap().path();
        println!("{}", file.display());
        opens_whole(&file).await;
        count += 1;
    }
    assert!(count > 0, "no store of a release is kept");
}

async fn opens_whole(file: &Path) {
    let dir = tempfile::tempdir().unwrap();
    tar(&["-xJf"], file, dir.path());
    let controllers = Controllers::open(vec![dir]).await;
    let client = controllers.client(1);

    let web = client.domain("web").await;
    assert_eq!((web.state(), web.node.as_str()), (DomainState::Migrating, "nodes/a"));
    let spec = web.spec.unwrap();
    assert_eq!((spec.disks.len(), spec.labels["tier"].as_str()), (1, "web"));
    let interface = &spec.interfaces[0];
    assert_eq!(interface.network, "networks/lan");
    assert!(!interface.addresses.is_empty() && !interface.mac.is_empty(), "{interface:?}");
    assert_eq!(client.domain("idle").await.state(), DomainState::Stopped);

    let channel = client.channel();
    let name = "snapshots/one".to_owned();
    let mut snapshots = SnapshotServiceClient::new(channel.clone());
    let current = snapshots.get_snapshot(GetSnapshotRequest { name }).await.unwrap().into_inner();
    assert_eq!((current.state(), current.domain.as_str()), (SnapshotState::Ready, "domains/idle"));
    for name in ["volumes/web-0", "volumes/idle-0", "volumes/data"] {
        let request = GetVolumeRequest { name: name.into() };
        let volume = VolumeServiceClient::new(channel.clone()).get_volume(request).await.unwrap();
        assert!(!volume.get_ref().uid.is_empty());
    }
    let request = GetNetworkRequest { name: "networks/lan".into() };
    let lan = NetworkServiceClient::new(channel.clone()).get_network(request).await.unwrap();
    assert_eq!(lan.get_ref().subnet, "10.0.0.0/24");
    let request = GetImageRequest { name: "images/deb".into() };
    let image = ImageServiceClient::new(channel).get_image(request).await.unwrap();
    assert_eq!(image.get_ref().size_bytes, 6);

    // Retrying a call made under the older version returns the same response.
    let again = CreateSnapshotRequest {
        name: "snapshots/one".into(),
        domain: "domains/idle".into(),
        request_id: REQUEST_ID.into(),
    };
    let again = snapshots.create_snapshot(again).await.unwrap().into_inner();
    assert_eq!(again.state(), OperationState::Succeeded);

    let list = ListOperationsRequest { page_size: 100, ..ListOperationsRequest::default() };
    let operations = client.operations().list_operations(list).await.unwrap().into_inner();
    let moving = operations.operations.iter().find(|o| o.state() == OperationState::Running);
    let moving = moving.expect("the migration is under way").name.clone();
    let hosts: agent::Shared = Arc::new(Mutex::default());
    hosts.lock().unwrap().has_pool = true;
    // The source begins the migration again, which needs a destination that listens.
    let mut agents = Vec::new();
    for id in ["b", "a"] {
        let fleet = hosts.lock().unwrap().fleet.clone();
        hosts.lock().unwrap().add(id, crate::service::address::reserve().to_string());
        fleet.lock().node_mut(id).assumes_data = true;
        agents.push(hosts.lock().unwrap().connect(id, controllers.addresses()));
        within("a VMM", async {
            while fleet.lock().node(id).vmms.is_empty() {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        })
        .await;
    }
    let done = client.wait(&moving).await;
    assert_eq!(done.state(), OperationState::Succeeded, "{done:?}");
    assert_eq!(client.domain("web").await.node, "nodes/b");
    hosts.lock().unwrap().check();
}
