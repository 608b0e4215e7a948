//! The prices of everything except plans.

use drover_proto::v1::PriceList;
use drover_types::Rejection;

use crate::model::{ChargeRecord, PRICES_KEY, PriceListRecord, World};
use crate::store::{Txn, View};
use crate::version::ClusterVersion;
use crate::workflows::base::checks::{check_etag, etag};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::billing::ledger;

fn revision(world: &World) -> u64 {
    world.accounts.prices.as_ref().map_or(0, |row| row.mod_revision)
}

pub(crate) fn get(world: &World) -> PriceList {
    PriceList { etag: etag(revision(world)), ..world.prices().clone() }
}

/// Stores a validated list.
pub(crate) fn set(
    cx: &Context<'_>,
    view: &View,
    given: &PriceList,
    etag: &str,
) -> Result<Txn, Refusal> {
    check_etag("priceList", etag, revision(cx.world))?;
    let currency = &cx.world.prices().currency;
    if !currency.is_empty() && *currency != given.currency && view.count::<ChargeRecord>() > 0 {
        let accepted = format!("{currency}, the currency of the stored charges");
        return Err(Rejection::new(&given.currency, accepted).at("price_list.currency").into());
    }
    let is_hourly =
        given.hourly_traffic_allowance.unwrap_or_else(|| match cx.world.accounts.prices {
            Some(_) => cx.world.prices().hourly_traffic_allowance(),
            None => require_version(cx, ClusterVersion::Cloud, Txn::new()).is_ok(),
        });
    let hourly_traffic_allowance = is_hourly.then_some(true);
    let price_list =
        Some(PriceList { etag: String::new(), hourly_traffic_allowance, ..given.clone() });
    let record = PriceListRecord { id: PRICES_KEY.into(), price_list };
    Ok(ledger::replace(Txn::new().term_is(cx.term), cx.world.accounts.prices.as_ref(), &record))
}
