//! `vpsctl abuse`.

use drover_proto::v1::{
    FindAbuseSourceRequest, ListTopSendersRequest, abuse_service_client::AbuseServiceClient,
};
use prost_types::Timestamp;

use super::{Context, call};
use crate::{
    args::{AbuseCommand, ReportedTime},
    error::Error,
    out::{json, pages},
};

pub(super) async fn run(context: &Context, command: AbuseCommand) -> Result<(), Error> {
    match command {
        AbuseCommand::Find { address, port, time } => {
            let time = timestamp(&time);
            let request = FindAbuseSourceRequest {
                address: address.clone(),
                time,
                port: port.unwrap_or_default(),
            };
            let sources = call!(context, AbuseServiceClient::find_abuse_source, request)?.sources;
            if sources.is_empty() {
                let when = time.map_or_else(|| "now".to_owned(), |time| format!("at {time}"));
                let port = port.map(|port| format!(" port {port}")).unwrap_or_default();
                let message = format!(
                    "no domain is recorded with {address}{port} {when}; to list all of its holders: vpsctl \
                     network history {address}"
                );
                return Err(Error::Missing(message));
            }
            context.answer(|| json::array(&sources), || pages::abuse_sources(&sources))
        }
        AbuseCommand::Top { time, limit } => {
            let request = ListTopSendersRequest { time: timestamp(&time), count: limit };
            let top = call!(context, AbuseServiceClient::list_top_senders, request)?;
            context.answer(|| json::array(&top.senders), || pages::top_senders(&top))
        }
    }
}

fn timestamp(time: &ReportedTime) -> Option<Timestamp> {
    time.at.map(|time| Timestamp { seconds: time.seconds(), nanos: 0 })
}
