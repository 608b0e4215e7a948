//! `vpsctl price` and `statement`.

use drover_proto::v1::{
    GetPriceListRequest, GetStatementRequest, ListStatementsRequest, PriceList,
    SetPriceListRequest, statement_service_client::StatementServiceClient,
};

use super::{Context, account::explain_tenant, all_pages, call, firewall::retried, request_id};
use crate::{
    args::{PriceCommand, SetPricesArgs, StatementCommand},
    error::Error,
    out::{csv, json, pages},
};

pub(super) async fn run(context: &Context, command: StatementCommand) -> Result<(), Error> {
    let (StatementCommand::Show { args, .. } | StatementCommand::List(args)) = &command;
    let (month, as_csv) = (args.month.clone().unwrap_or_default(), args.csv);
    if as_csv && context.json {
        return Err(Error::Usage("--csv cannot be used with --output".into()));
    }
    let StatementCommand::Show { tenant, .. } = command else {
        let request = ListStatementsRequest { month, ..Default::default() };
        let all = all_pages!(context, StatementServiceClient::list_statements, request, statements);
        let page = if as_csv { csv::statements } else { pages::statements };
        return context.answer(|| json::array(&all), || page(&all));
    };
    let request = GetStatementRequest { tenant: tenant.unwrap_or_default(), month };
    let one =
        call!(context, StatementServiceClient::get_statement, request).map_err(explain_tenant)?;
    let page = || match as_csv {
        true => csv::statements(std::slice::from_ref(&one)),
        false => pages::statement(&one),
    };
    context.answer(|| json::object(&one), page)
}

pub(super) async fn price(context: &Context, command: PriceCommand) -> Result<(), Error> {
    let prices = match command {
        PriceCommand::Show => price_list(context).await?,
        PriceCommand::Set(args) => retried(async || set_prices(context, &args).await).await?,
    };
    context.answer(|| json::object(&prices), || pages::price_list(&prices))
}

pub(super) async fn price_list(context: &Context) -> Result<PriceList, Error> {
    call!(context, StatementServiceClient::get_price_list, GetPriceListRequest {})
}

async fn set_prices(context: &Context, args: &SetPricesArgs) -> Result<PriceList, Error> {
    let mut list = price_list(context).await?;
    for (price, change) in [
        (&mut list.volume, &args.volume_price),
        (&mut list.ipv4_address, &args.ipv4),
        (&mut list.ipv6_address, &args.ipv6),
        (&mut list.snapshot, &args.snapshot_price),
        (&mut list.backup, &args.backup),
        (&mut list.memory, &args.memory),
    ] {
        if let Some(change) = change {
            change.apply(price);
        }
    }
    list.currency = args.currency.clone().unwrap_or(list.currency);
    list.traffic_per_gib = args.traffic.clone().unwrap_or(list.traffic_per_gib);
    list.volume_pool = args.volume_pool.clone().unwrap_or(list.volume_pool);
    if list.currency.is_empty() {
        return Err(Error::Usage("prices need a currency: add --currency, such as EUR".into()));
    }
    let request = SetPriceListRequest {
        etag: list.etag.clone(),
        price_list: Some(list),
        request_id: request_id(),
    };
    call!(context, StatementServiceClient::set_price_list, request)
}
