//! Handlers of `drover.v1.StatementService`: prices and monthly statements.

use drover_proto::v1::statement_service_server::StatementService;
use drover_proto::v1::{
    AddCreditRequest, GetPriceListRequest, GetStatementRequest, ListStatementsRequest,
    ListStatementsResponse, PriceList, SetPriceListRequest, Statement, StatementLine,
};
use drover_types::Month;
use tonic::{Request, Response, Status};

use crate::api::access::{ordering, redact};
use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::session::run_blocking;
use crate::store::View;
use crate::workflows::billing::charges::{self, Clock, KEPT_MONTHS, price_list, statement};
use crate::workflows::{Context, Refusal};

#[tonic::async_trait]
impl StatementService for Service {
    async fn add_credit(
        &self,
        request: Request<AddCreditRequest>,
    ) -> Result<Response<StatementLine>, Status> {
        let (call, request) = Call::split(request)?;
        let (tenant, credit) =
            (validate::tenant_id("tenant", &request.tenant)?, validate::credit(&request)?);
        let add = |cx: &Context<'_>, view: &View| charges::add_credit(cx, view, &tenant, credit);
        Ok(Response::new(self.answer_once(&call, add).await?))
    }

    async fn get_price_list(
        &self,
        _: Request<GetPriceListRequest>,
    ) -> Result<Response<PriceList>, Status> {
        Ok(Response::new(redact::price_list(price_list::get(
            &self.cluster_snapshot().await?.world,
        ))))
    }

    async fn set_price_list(
        &self,
        request: Request<SetPriceListRequest>,
    ) -> Result<Response<PriceList>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.price_list.unwrap_or_default();
        validate::price_list(&mut given)?;
        self.answer_once(&call, |cx, view| {
            Ok((price_list::set(cx, view, &given, &request.etag)?, ()))
        })
        .await?;
        Ok(Response::new(price_list::get(&self.cluster_snapshot().await?.world)))
    }

    async fn get_statement(
        &self,
        request: Request<GetStatementRequest>,
    ) -> Result<Response<Statement>, Status> {
        let request = request.into_inner();
        let tenant = ordering::account("tenant", &request.tenant)?;
        let cluster = self.cluster_snapshot().await?;
        let (cx, view) = (self.context(&cluster), &cluster.view);
        let month = month(&request.month, Clock::read(&cx, view).now_ms)?;
        let account = charges::account_key(cx.world, tenant.as_str());
        let account = account.ok_or_else(|| Refusal::NotFound { name: tenant.name() })?;
        Ok(Response::new(run_blocking(|| statement::of(&cx, view, &account, month))))
    }

    async fn list_statements(
        &self,
        request: Request<ListStatementsRequest>,
    ) -> Result<Response<ListStatementsResponse>, Status> {
        let request = request.into_inner();
        let cluster = self.cluster_snapshot().await?;
        let (cx, view) = (self.context(&cluster), &cluster.view);
        let month = month(&request.month, Clock::read(&cx, view).now_ms)?;
        let filter = format!("statements of {month}");
        let after = page::after(&request.page_token, &filter)?;
        let accounts = charges::accounts_after(cx.world.whole(), view, &after);
        let statement =
            |account: &String| run_blocking(|| statement::of(&cx, view, account, month));
        let (mut statements, next_page_token) =
            page::fill(accounts, page::size(request.page_size), &filter, String::clone, statement);
        statements.retain(|statement| !statement.lines.is_empty());
        Ok(Response::new(ListStatementsResponse { statements, next_page_token }))
    }
}

fn month(given: &str, now_ms: i64) -> Result<Month, Refusal> {
    let current = Month::at(now_ms);
    let oldest = Month(current.0 - KEPT_MONTHS);
    let month =
        if given.is_empty() { current } else { given.parse().map_err(validate::at("month"))? };
    match (oldest..=current).contains(&month) {
        true => Ok(month),
        false => Err(invalid("month", given, &format!("a month from {oldest} to {current}"))),
    }
}
