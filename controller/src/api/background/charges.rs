//! The leader's loop that keeps the rows of charges up to date.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_types::Month;
use tokio::time::sleep;

use crate::api::pipeline::service::Service;
use crate::model::World;
use crate::session::{ClusterSnapshot, run_blocking};
use crate::store::{TXN_BYTES_ENOUGH, Txn};
use crate::version::ClusterVersion;
use crate::workflows::billing::charges::{self, Clock};

const TICK: Duration = Duration::from_millis(250);
/// The most accounts in one transaction.
const ACCOUNTS_MAX: usize = 64;

impl Service {
    pub(super) async fn record_charges(&self) {
        let (mut previous, mut due) = (None::<(World, Month)>, BTreeSet::new());
        loop {
            sleep(TICK).await;
            let cluster = self.snapshot_to_act_on();
            let Some(cluster) = cluster.filter(|it| it.world.version() >= ClusterVersion::Ordering)
            else {
                previous = None;
                continue;
            };
            let clock = Clock::read(&self.context(&cluster), &cluster.view);
            let store_clock = || self.commit_alone(|cx, view| clock.store(cx, view));
            if !clock.is_confirmed || !clock.corrects_rows() && store_clock().await {
                continue;
            }
            // A new month is settled in all accounts.
            let is_same = |month: Month| month == clock.open_month && !clock.corrects_rows();
            let before = previous.take().filter(|(_, month)| is_same(*month));
            let changed = before
                .and_then(|(world, _)| run_blocking(|| self.changed_accounts(&world, &cluster)));
            due.extend(
                changed.unwrap_or_else(|| charges::all_accounts(&cluster.world, &cluster.view)),
            );
            due = self.sync_accounts(&cluster, due).await;
            if due.is_empty() && clock.corrects_rows() {
                store_clock().await;
            }
            previous = Some((cluster.world, clock.open_month));
        }
    }

    /// `None` if any account may have changed.
    fn changed_accounts(&self, before: &World, now: &ClusterSnapshot) -> Option<BTreeSet<String>> {
        let (mut stream, mut accounts) = (self.store.watch(before.revision).ok()?, BTreeSet::new());
        while let Some(set) = stream.ready(now.world.revision).ok()? {
            for change in &set.changes {
                accounts.extend(charges::changed_accounts([before, &now.world], change)?);
            }
        }
        (before.prices() == now.world.prices()).then_some(accounts)
    }

    /// Returns the accounts that are still due.
    async fn sync_accounts(
        &self,
        cluster: &ClusterSnapshot,
        due: BTreeSet<String>,
    ) -> BTreeSet<String> {
        let mut rest = BTreeSet::new();
        for accounts in Vec::from_iter(due).chunks(ACCOUNTS_MAX) {
            let cx = self.context(cluster);
            let sync = |txn, account: &String| charges::sync(&cx, &cluster.view, txn, account);
            let txn = run_blocking(|| accounts.iter().fold(Txn::new().term_is(cx.term), sync));
            let is_complete = txn.bytes() <= TXN_BYTES_ENOUGH;
            if !(txn.is_empty() || self.commit_alone(|_, _| txn).await && is_complete) {
                rest.extend(accounts.iter().cloned());
            }
        }
        rest
    }
}
