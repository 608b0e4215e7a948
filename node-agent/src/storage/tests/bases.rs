//! Bases: how they are made, used and deleted.

use std::os::unix::fs::FileExt;

use drover_proto::agent::v1::{BaseUpdate, CopyCounters, WantedBase};

use super::transfers::{copied, lock, source};
use super::*;

fn allowed(update: Option<(&str, &Node)>) -> Vec<WantedBase> {
    let update = update.map(|(id, from)| BaseUpdate {
        id: id.into(),
        address: from.address.to_string(),
        size_bytes: 8 * MIB as u64,
        similar_image: String::new(),
    });
    vec![WantedBase { volume_uid: uid(1), pool: "main".into(), update }]
}

impl Node {
    async fn allow(
        &self,
        bases: Vec<WantedBase>,
        volumes: Vec<WantedVolume>,
        garbage: Vec<Garbage>,
    ) {
        let wanted = DesiredStorage { bases, volumes, garbage, ..DesiredStorage::default() };
        self.handle.desire(wanted).await.unwrap();
    }

    async fn update_base(&self, id: &str, from: &Node) -> CopyCounters {
        self.allow(allowed(Some((id, from))), vec![], vec![]).await;
        let view =
            self.until(id, |view| view.bases.iter().any(|base| base.ended_update == id)).await;
        assert_eq!((view.bases[0].error.as_str(), view.volumes.len()), ("", 0));
        view.bases[0].copy.unwrap()
    }

    fn change(&self, id: VolumeId, offset: usize) {
        let file =
            std::fs::File::options().write(true).open(self.pool().activate(id).unwrap()).unwrap();
        file.write_all_at(b"changed", offset as u64).unwrap();
    }
}

fn id() -> VolumeId {
    uid(1).parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_is_updated_while_its_guest_runs_and_damage_costs_only_its_blocks() {
    let (source, node) = (source().await, node().await);
    let vmm = lock(&source, 1).unwrap();
    assert!(node.update_base("first", &source).await.sent_bytes > 8000);
    source.change(id(), 6 * MIB);
    let second = node.update_base("second", &source).await;
    assert!(second.sent_bytes < 3 * 4096 && second.reused_bytes >= MIB as u64, "{second:?}");
    drop(vmm);

    // In its data, and in one of the source's holes.
    [4096, 2 * MIB].into_iter().for_each(|offset| node.change(id().base(), offset));
    node.allow(allowed(None), vec![copied(source.address)], vec![]).await;
    node.until_ready(1).await;
    assert!(node.data(1) == source.data(1));
    let view = node.until("no base", |view| view.bases.is_empty()).await;
    assert!(view.volumes[0].copy.as_ref().unwrap().sent_bytes < 3 * 4096, "{view:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_volume_stays_as_a_base_only_while_that_is_allowed() {
    let node = source().await;
    let (data, is_base) =
        (node.data(1), |view: &View| view.volumes.is_empty() && !view.bases.is_empty());
    node.allow(allowed(None), vec![], vec![garbage(1)]).await;
    node.until("a base", is_base).await;
    // Only a migration gets its content.
    node.allow(allowed(None), vec![WantedVolume { create: false, ..blank(1) }], vec![]).await;
    node.until_reason("is missing").await;
    let arriving = WantedVolume { similar_image: Some(String::new()), ..blank(1) };
    node.allow(allowed(None), vec![arriving], vec![]).await;
    node.until_ready(1).await;
    assert!(node.data(1) == data);
    assert_eq!(node.handle.view().origins.get(&uid(1)), Some(&VolumeOrigin::Base));

    node.allow(allowed(None), vec![], vec![garbage(1)]).await;
    node.until("a base again", is_base).await;
    node.want(vec![], vec![]).await;
    node.until("no base", |view| view.bases.is_empty()).await;
    assert_eq!(node.pool().list().unwrap().volumes, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_can_name_a_base() {
    let node = source().await;
    node.allow(allowed(None), vec![], vec![garbage(1)]).await;
    node.until("a base", |view| !view.bases.is_empty()).await;
    let wanted = WantedVolume { uid: id().base().to_string(), create: false, ..blank(1) };
    node.allow(allowed(None), vec![wanted], vec![]).await;
    node.until("a refusal", |view| {
        view.volumes.iter().any(|it| it.state_reason.contains("a UUID"))
    })
    .await;
}
