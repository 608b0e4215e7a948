//! Handlers of `drover.v1.WebhookService`: webhooks and their delivery queues.

use base64::prelude::{BASE64_STANDARD, Engine};
use drover_proto::v1::webhook_service_server::WebhookService;
use drover_proto::v1::{
    CreateWebhookRequest, CreateWebhookResponse, DeleteWebhookRequest, DeleteWebhookResponse,
    ListDeliveriesRequest, ListDeliveriesResponse, ListWebhooksRequest, ListWebhooksResponse,
    RetryDeliveriesRequest, UpdateWebhookRequest, UpdateWebhookResponse, Webhook,
};
use drover_types::WebhookId;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::{page, validate};
use crate::model::{DeliveryRecord, WebhookRecord};
use crate::store::Txn;
use crate::workflows::webhook;

#[tonic::async_trait]
impl WebhookService for Service {
    async fn create_webhook(
        &self,
        request: Request<CreateWebhookRequest>,
    ) -> Result<Response<CreateWebhookResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let mut given = request.webhook.unwrap_or_default();
        let id = validate::webhook(&mut given)?;
        let key: [u8; 32] = rand::random();
        let created = self.answer_once(&call, |cx, view| {
            let (txn, webhook) = webhook::create(cx, view, &id, &given, &key)?;
            let secret = encode_secret(key);
            Ok((txn, CreateWebhookResponse { webhook: Some(webhook), secret }))
        });
        Ok(Response::new(created.await?))
    }

    async fn update_webhook(
        &self,
        request: Request<UpdateWebhookRequest>,
    ) -> Result<Response<UpdateWebhookResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let given = request.webhook.unwrap_or_default();
        let id = WebhookId::from_name(&given.name).map_err(validate::at("webhook.name"))?;
        let paths = request.update_mask.unwrap_or_default().paths;
        let key: Option<[u8; 32]> = request.rotate_secret.then(rand::random);
        let bad_mask = || invalid("update_mask", &paths.join(","), "url, reasons, or both");
        if paths.is_empty() && key.is_none() {
            return Err(bad_mask().into());
        }
        let updated = self.answer_once(&call, |cx, view| {
            let row = webhook::known(view, &id)?;
            let mut changed = row.value.webhook.clone().unwrap_or_default();
            for path in &paths {
                match path.as_str() {
                    "url" => changed.url.clone_from(&given.url),
                    "reasons" => changed.reasons.clone_from(&given.reasons),
                    _ => return Err(bad_mask()),
                }
            }
            validate::webhook(&mut changed)?;
            let txn = webhook::update(cx, &row, changed.clone(), key.as_ref().map(|key| &key[..]))?;
            let secret = key.map(encode_secret).unwrap_or_default();
            Ok((txn, UpdateWebhookResponse { webhook: Some(changed), secret }))
        });
        Ok(Response::new(updated.await?))
    }

    async fn list_webhooks(
        &self,
        _request: Request<ListWebhooksRequest>,
    ) -> Result<Response<ListWebhooksResponse>, Status> {
        let webhooks =
            self.read().await?.all::<WebhookRecord>().filter_map(|row| row.value.webhook).collect();
        Ok(Response::new(ListWebhooksResponse { webhooks }))
    }

    async fn delete_webhook(
        &self,
        request: Request<DeleteWebhookRequest>,
    ) -> Result<Response<DeleteWebhookResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = WebhookId::from_name(&request.name).map_err(validate::at("name"))?;
        self.answer_once(&call, |cx, view| {
            webhook::known(view, &id)?;
            Ok((Txn::new().term_is(cx.term).delete::<WebhookRecord>(id.as_str()), ()))
        })
        .await?;
        Ok(Response::new(DeleteWebhookResponse {}))
    }

    async fn list_deliveries(
        &self,
        request: Request<ListDeliveriesRequest>,
    ) -> Result<Response<ListDeliveriesResponse>, Status> {
        let request = request.into_inner();
        let id = WebhookId::from_name(&request.name).map_err(validate::at("name"))?;
        let (size, after) =
            (page::size(request.page_size), page::after(&request.page_token, &request.name)?);
        let view = self.read().await?;
        let rows =
            view.list::<DeliveryRecord>(&webhook::known(&view, &id)?.value.uid, &after, size + 1);
        let (deliveries, next_page_token) = page::fill(
            rows,
            size,
            &request.name,
            |row| row.value.id.clone(),
            |row| row.value.delivery.clone().unwrap_or_default(),
        );
        Ok(Response::new(ListDeliveriesResponse { deliveries, next_page_token }))
    }

    async fn retry_deliveries(
        &self,
        request: Request<RetryDeliveriesRequest>,
    ) -> Result<Response<Webhook>, Status> {
        let request = request.into_inner();
        let id = WebhookId::from_name(&request.name).map_err(validate::at("name"))?;
        let deadline = Instant::now() + CALL_WAIT;
        for _ in (0..webhook::DELIVERIES_MAX).step_by(webhook::BATCH_MAX) {
            let retried = self.decide(deadline, |cx, view| {
                let txn = webhook::retry(cx, view, &webhook::known(view, &id)?);
                let is_last = txn.records::<DeliveryRecord>().count() < webhook::BATCH_MAX;
                Ok((txn, is_last))
            });
            if retried.await?.1 {
                break;
            }
        }
        Ok(Response::new(webhook::known(&self.view(), &id)?.value.webhook.unwrap_or_default()))
    }
}

fn encode_secret(key: [u8; 32]) -> String {
    format!("whsec_{}", BASE64_STANDARD.encode(key))
}
