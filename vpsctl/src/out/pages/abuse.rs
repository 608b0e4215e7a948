//! Text output for `vpsctl abuse`.

use drover_proto::v1::{AbuseSource, Isolation, ListTopSendersResponse};
use drover_types::format_size;
use prost_types::Timestamp;

use super::Page;
use crate::out::{
    human::{or_dash, short, short_or_dash},
    table::Table,
};

pub(crate) fn abuse_sources(sources: &[AbuseSource]) -> String {
    sources.iter().map(source).collect::<Vec<_>>().join("\n")
}

fn source(source: &AbuseSource) -> String {
    let (mut page, holder) = (Page::default(), source.holder.clone().unwrap_or_default());
    let until = holder.end_time.map_or_else(|| "now".to_owned(), |end| time(Some(end)));
    page.line("address", &holder.address);
    page.line("nat", &super::nat::range(holder.nat.as_ref()));
    page.line("held", &format!("from {} until {until}", time(holder.start_time)));
    page.line("domain", short(&holder.domain));
    page.line("external id", &holder.external_id);
    page.line("tenant", short(&holder.tenant));
    page.line("customer", &source.tenant_display_name);
    page.line("customer id", &source.tenant_external_id);
    page.line("hour", &time(source.hour));
    let traffic = source.consumed.map_or_else(
        || "no longer recorded".to_owned(),
        |used| {
            format!(
                "{} out, {} in",
                format_size(used.net_out_bytes),
                format_size(used.net_in_bytes)
            )
        },
    );
    page.line("traffic", &traffic);
    if !source.exists {
        page.line("state", "deleted");
    }
    page.line("isolated", &isolation(source.isolation.as_ref()));
    page.text
}

pub(crate) fn top_senders(top: &ListTopSendersResponse) -> String {
    let mut table = Table::new(&["HOUR", "DOMAIN", "TENANT", "EXTERNAL ID", "OUT", "IN", "STATE"]);
    for sender in &top.senders {
        let state = match (sender.exists, &sender.isolation) {
            (false, _) => "deleted",
            (true, Some(_)) => "isolated",
            (true, None) => "-",
        };
        table.row(vec![
            time(top.hour),
            short(&sender.domain).to_owned(),
            short_or_dash(&sender.tenant),
            or_dash(&sender.external_id),
            format_size(sender.net_out_bytes),
            format_size(sender.net_in_bytes),
            state.to_owned(),
        ]);
    }
    table.render()
}

/// The start and the reason; empty if the domain is not isolated.
pub(super) fn isolation(isolation: Option<&Isolation>) -> String {
    isolation
        .map(|isolation| format!("since {}: {}", time(isolation.time), isolation.reason))
        .unwrap_or_default()
}

fn time(time: Option<Timestamp>) -> String {
    Timestamp { nanos: 0, ..time.unwrap_or_default() }.to_string()
}
