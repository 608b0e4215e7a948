//! `vpsctl webhook`.

use drover_proto::v1::{
    CreateWebhookRequest, DeleteWebhookRequest, ListDeliveriesRequest, ListWebhooksRequest,
    RetryDeliveriesRequest, UpdateWebhookRequest, Webhook,
    webhook_service_client::WebhookServiceClient,
};

use super::{Context, all_pages, call, request_id};
use crate::{
    args::WebhookCommand,
    error::Error,
    out::{human::short, json, pages},
};

/// Every reason in the controller's code that writes events, including those of errors. A test keeps it complete.
const REASONS: &str = include_str!("reasons.txt");

fn is_known(reason: &str) -> bool {
    REASONS.lines().any(|known| known == reason)
}

pub(super) async fn run(context: &Context, command: WebhookCommand) -> Result<(), Error> {
    if let WebhookCommand::Create { reason, .. } | WebhookCommand::Update { reason, .. } = &command
    {
        // Not an error: the controllers may be newer.
        for unknown in reason.iter().filter(|reason| !is_known(reason)) {
            eprintln!(
                "warning: --reason: no event of this release has the reason {unknown:?}; compare with vpsctl events"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_of_the_controller_is_known() {
        assert!(is_known("DOMAIN_SUSPENDED") && !is_known("DOMAIN_SUSPEND"));
        let is_reason = |word: &&str| {
            word.len() > 3
                && word.split('_').all(|part| {
                    !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_uppercase())
                })
        };
        let mut paths = vec![std::path::PathBuf::from("../controller/src")];
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                let entries = path.read_dir().unwrap().map(|entry| entry.unwrap().path());
                paths.extend(entries.filter(|entry| !entry.ends_with("tests")));
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            if path.starts_with("../controller/src/workflows") || text.contains("EventSeverity") {
                for word in text.split('"').filter(is_reason) {
                    assert!(is_known(word), "add {word} of {} to reasons.txt", path.display());
                }
            }
        }
    }
}
