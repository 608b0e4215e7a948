//! `vpsctl price` and `statement`.

use drover_proto::v1::{
    AddCreditRequest, GetPriceListRequest, GetStatementRequest, ListStatementsRequest, Price,
    PriceList, SetPriceListRequest, statement_service_client::StatementServiceClient,
};

use super::{Context, account::explain_tenant, all_pages, call, firewall::retried, request_id};
use crate::{
    args::{PriceCommand, SetPricesArgs, StatementArgs, StatementCommand},
    error::Error,
    out::{csv, human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: StatementCommand) -> Result<(), Error> {
    match command {
        StatementCommand::Show { tenant, args } => {
            print(context, Some(tenant.unwrap_or_default()), args).await
        }
        StatementCommand::List(args) => print(context, None, args).await,
        StatementCommand::Credit { tenant, amount, reason } => {
            let sentence = format!(
                "credited {amount} to {}
",
                short(&tenant)
            );
            let request = AddCreditRequest { tenant, amount, reason, request_id: request_id() };
            let line = call!(context, StatementServiceClient::add_credit, request)?;
            context.answer(|| json::object(&line), || sentence)
        }
    }
}

/// Prints one tenant's statement, or all.
async fn print(
    context: &Context,
    tenant: Option<String>,
    args: StatementArgs,
) -> Result<(), Error> {
    let (month, as_csv) = (args.month.unwrap_or_default(), args.csv);
    if as_csv && context.json {
        return Err(Error::Usage("--csv cannot be used with --output".into()));
    }
    let Some(tenant) = tenant else {
        let request = ListStatementsRequest { month, ..Default::default() };
        let all = all_pages!(context, StatementServiceClient::list_statements, request, statements);
        let page = if as_csv { csv::statements } else { pages::statements };
        return context.answer(|| json::array(&all), || page(&all));
    };
    let request = GetStatementRequest { tenant, month };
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

pub(super) fn warn_if_free(subject: &str, price: Option<&Price>) {
    if price.is_some_and(|price| drover_types::is_free_by_accident(&price.hourly, &price.monthly)) {
        eprintln!(
            "warning: {subject} is free, because one of its amounts is 0: use none to omit an amount"
        );
    }
}

async fn set_prices(context: &Context, args: &SetPricesArgs) -> Result<PriceList, Error> {
    let mut list = price_list(context).await?;
    for (flag, price, change) in [
        ("--volume", &mut list.volume, &args.volume_price),
        ("--ipv4", &mut list.ipv4_address, &args.ipv4),
        ("--ipv6", &mut list.ipv6_address, &args.ipv6),
        ("--snapshot", &mut list.snapshot, &args.snapshot_price),
        ("--backup", &mut list.backup, &args.backup),
        ("--memory", &mut list.memory, &args.memory),
    ] {
        if let Some(change) = change {
            change.apply(price);
            warn_if_free(flag, price.as_ref());
        }
    }
    list.currency = args.currency.clone().unwrap_or(list.currency);
    list.traffic_per_gib = args.traffic.clone().unwrap_or(list.traffic_per_gib);
    list.volume_pool = args.volume_pool.clone().unwrap_or(list.volume_pool);
    list.hourly_traffic_allowance = args.hourly_allowance;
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
