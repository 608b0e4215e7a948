//! Text output for locations and stock.

use drover_proto::v1::{Location, Stock};

use crate::out::{
    human::{or_dash, short, short_or_dash},
    table::Table,
};

pub(crate) fn locations(all: &[Location]) -> String {
    let mut table = Table::new(&["NAME", "NODES", "NETWORK", "DISPLAY NAME"]);
    for location in all {
        // Tenants get only the names.
        let is_counted = location.create_time.is_some();
        table.row(vec![
            short(&location.name).to_owned(),
            if is_counted { location.node_count.to_string() } else { "-".to_owned() },
            short_or_dash(&location.network),
            or_dash(&location.display_name),
        ]);
    }
    table.render()
}

pub(crate) fn stock(all: &[Stock]) -> String {
    let mut table = Table::new(&["PLAN", "LOCATION", "AVAILABLE", "LIMITED BY"]);
    for stock in all {
        table.row(vec![
            short(&stock.plan).to_owned(),
            short_or_dash(&stock.location),
            stock.available.to_string(),
            stock.limited_by.clone(),
        ]);
    }
    table.render()
}
