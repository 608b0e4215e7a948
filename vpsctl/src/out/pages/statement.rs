//! Text output for prices and statements.

use drover_proto::v1::{ChargeItem, Price, PriceList, Statement};

use super::Page;
use crate::out::{
    human::{enum_name, or_dash, short, short_or_dash},
    table::Table,
};

pub(crate) fn price_list(list: &PriceList) -> String {
    let mut table = Table::new(&["ITEM", "UNIT", "PRICE"]);
    let text = |one: &Option<Price>| price(one.as_ref(), &list.currency);
    for (item, unit, price) in [
        ("volume", "GiB", text(&list.volume)),
        ("ipv4", "address", text(&list.ipv4_address)),
        ("ipv6", "address", text(&list.ipv6_address)),
        ("snapshot", "GiB", text(&list.snapshot)),
        ("backup", "GiB", text(&list.backup)),
        ("memory", "GiB", text(&list.memory)),
        ("traffic", "GiB", money(&list.traffic_per_gib, &list.currency)),
    ] {
        table.row(vec![item.to_owned(), unit.to_owned(), or_dash(&price)]);
    }
    let mut page = Page::default();
    page.line("currency", if list.currency.is_empty() { "not set" } else { &list.currency });
    page.line("volume pool", &list.volume_pool);
    page.line("allowance", if list.hourly_traffic_allowance() { "by the hour" } else { "whole" });
    format!("{}\n{}", page.text, table.render())
}

pub(crate) fn statements(all: &[Statement]) -> String {
    let mut table =
        Table::new(&["TENANT", "MONTH", "COMPLETE", "TOTAL", "ORDERED", "CURRENCY", "EXTERNAL ID"]);
    for statement in all {
        table.row(vec![
            short(&statement.tenant).to_owned(),
            statement.month.clone(),
            if statement.complete { "yes" } else { "no" }.to_owned(),
            statement.total.clone(),
            statement.ordered_total.clone(),
            or_dash(&statement.currency),
            or_dash(&statement.external_id),
        ]);
    }
    table.render()
}

pub(crate) fn statement(statement: &Statement) -> String {
    let (mut page, currency) = (Page::default(), &statement.currency);
    page.line("tenant", short(&statement.tenant));
    page.line("external id", &statement.external_id);
    page.line(
        "month",
        &format!("{}{}", statement.month, if statement.complete { "" } else { ", so far" }),
    );
    page.line("total", &money(&statement.total, currency));
    page.line("ordered", &money(&statement.ordered_total, currency));
    if !statement.complete {
        page.line("forecast", &money(&statement.forecast, currency));
        if !statement.whole_month_cost.is_empty() {
            page.line("whole month", &money(&statement.whole_month_cost, currency));
        }
        page.line("limit", &money(&statement.spending_limit, currency));
    }
    let mut table = Table::new(&[
        "RESOURCE",
        "DISPLAY NAME",
        "ITEM",
        "QUANTITY",
        "HOURS",
        "AMOUNT",
        "ORDERED BY",
        "LOCATION",
        "FROM (UTC)",
        "TO",
        "NOTE",
    ]);
    for line in &statement.lines {
        table.row(vec![
            line.resource.clone(),
            or_dash(&line.display_name),
            match line.item() {
                ChargeItem::Plan => line.plan.clone(),
                item => enum_name(item.as_str_name(), "CHARGE_ITEM_"),
            },
            line.quantity.clone(),
            line.hours.to_string(),
            line.amount.clone(),
            if line.sold_by_provider || line.item() == ChargeItem::Credit {
                "provider"
            } else {
                "tenant"
            }
            .to_owned(),
            short_or_dash(&line.location),
            minute(line.start_time),
            minute(line.end_time),
            match line.corrected_month.as_str() {
                "" => or_dash(&line.reason),
                month => format!("corrects {month}"),
            },
        ]);
    }
    if statement.lines.is_empty() {
        page.text
    } else {
        format!("{}\n{}", page.text, table.render())
    }
}

/// Such as `2026-12-31T23:59`.
fn minute(time: Option<prost_types::Timestamp>) -> String {
    time.map_or_else(|| "-".to_owned(), |time| format!("{:.16}", time.to_string()))
}

/// Such as `0.01 EUR/hour, at most 5.00 EUR/month`; empty if it is free.
pub(super) fn price(price: Option<&Price>, currency: &str) -> String {
    let Some(Price { hourly, monthly }) = price else { return String::new() };
    match (money(hourly, currency).as_str(), money(monthly, currency).as_str()) {
        ("", "") => String::new(),
        (hourly, "") => format!("{hourly}/hour"),
        ("", monthly) => format!("{monthly}/month"),
        (hourly, monthly) => format!("{hourly}/hour, at most {monthly}/month"),
    }
}

fn money(amount: &str, currency: &str) -> String {
    if amount.is_empty() || currency.is_empty() {
        amount.to_owned()
    } else {
        format!("{amount} {currency}")
    }
}
