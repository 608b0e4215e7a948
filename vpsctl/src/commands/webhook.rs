//! `vpsctl webhook`.

use drover_proto::v1::{
    CreateWebhookRequest, DeleteWebhookRequest, ListDeliveriesRequest, ListWebhooksRequest,
    RetryDeliveriesRequest, UpdateWebhookRequest, Webhook,
    webhook_service_client::WebhookServiceClient,
};
use drover_types::Reason;

use super::{Context, all_pages, call, request_id};
use crate::{
    args::WebhookCommand,
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: WebhookCommand) -> Result<(), Error> {
    if let WebhookCommand::Create { reason, .. } | WebhookCommand::Update { reason, .. } = &command
    {
        // Not an error: the controllers may be newer.
        for unknown in reason.iter().filter(|reason| !reason.parse().is_ok_and(Reason::is_event)) {
            eprintln!(
                "warning: --reason: unknown event reason {unknown:?}; compare it with the \
                 output of vpsctl events"
            );
        }
    }
    match command {
        WebhookCommand::Create { name, url, reason } => {
            let webhook =
                Some(Webhook { name: name.webhook, url, reasons: reason, ..Webhook::default() });
            let request = CreateWebhookRequest { webhook, request_id: request_id() };
            let created = call!(context, WebhookServiceClient::create_webhook, request)?;
            context.answer(|| json::object(&created), || format!("{}\n", created.secret))
        }
        WebhookCommand::Update { name, url, reason, all_reasons, rotate_secret } => {
            let changed = [("url", url.is_some()), ("reasons", all_reasons || !reason.is_empty())];
            let paths = changed
                .iter()
                .filter(|(_, is_given)| *is_given)
                .map(|(path, _)| (*path).to_owned())
                .collect();
            let url = url.unwrap_or_default();
            let request = UpdateWebhookRequest {
                webhook: Some(Webhook {
                    name: name.webhook,
                    url,
                    reasons: reason,
                    ..Webhook::default()
                }),
                update_mask: Some(prost_types::FieldMask { paths }),
                rotate_secret,
                request_id: request_id(),
            };
            let updated = call!(context, WebhookServiceClient::update_webhook, request)?;
            context.answer(
                || json::object(&updated),
                || match rotate_secret {
                    true => format!("{}\n", updated.secret),
                    false => pages::webhooks(updated.webhook.as_slice()),
                },
            )
        }
        WebhookCommand::List => {
            let all = call!(context, WebhookServiceClient::list_webhooks, ListWebhooksRequest {})?
                .webhooks;
            context.answer(|| json::array(&all), || pages::webhooks(&all))
        }
        WebhookCommand::Show(name) => {
            let request = ListDeliveriesRequest { name: name.webhook, ..Default::default() };
            let all =
                all_pages!(context, WebhookServiceClient::list_deliveries, request, deliveries);
            context.answer(|| json::array(&all), || pages::deliveries(&all))
        }
        WebhookCommand::Retry(name) => {
            let request = RetryDeliveriesRequest { name: name.webhook };
            let webhook = call!(context, WebhookServiceClient::retry_deliveries, request)?;
            context.answer(
                || json::object(&webhook),
                || pages::webhooks(std::slice::from_ref(&webhook)),
            )
        }
        WebhookCommand::Delete(name) => {
            let request =
                DeleteWebhookRequest { name: name.webhook.clone(), request_id: request_id() };
            call!(context, WebhookServiceClient::delete_webhook, request)?;
            context.gone(&name.webhook, &format!("{} is deleted", short(&name.webhook)))
        }
    }
}
