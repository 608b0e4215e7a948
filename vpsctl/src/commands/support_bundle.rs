//! `vpsctl support-bundle`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::Path,
    time::UNIX_EPOCH,
};

use drover_proto::v1::{
    GetMachineReportRequest, GetPolicyRequest, GetStatusRequest, ListEventsRequest,
    ListNodesRequest, ListPoolsRequest, MachineReport,
    cluster_service_client::ClusterServiceClient, doctor_service_client::DoctorServiceClient,
    event_service_client::EventServiceClient, node_service_client::NodeServiceClient,
    pool_service_client::PoolServiceClient,
};
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt, stream};
use tonic::Code;

use super::{
    Context, all_pages, call, doctor,
    new_file::{NewFile, failed},
};
use crate::{
    error::Error,
    out::{human::plural, json, pages},
};

const NODES_AT_ONCE: usize = 16;
const FOLLOWER_WAIT: std::time::Duration = std::time::Duration::from_millis(500);
const EVENTS_MAX: u32 = 1000;

/// Collects what it can: a bundle matters most when parts of the cluster are down.
pub(super) async fn run(context: &Context, path: &Path) -> Result<(), Error> {
    let file = NewFile::create(path)?;
    let mut bundle = Bundle::default();
    let status = call!(context, ClusterServiceClient::get_status, GetStatusRequest {})?;
    bundle.add("vpsctl-version.txt", Ok(format!("{}\n", drover_telemetry::VERSION)));
    bundle.add("status.json", json::object(&status));
    for (address, cluster) in context.cluster.each() {
        let (alone, leader) = (Context { cluster, json: false }, status.leader_id);
        let mut result = report(&alone, "").await;
        // A follower forwards its first call in a term, while it finds out what the leader supports.
        if result.as_ref().is_ok_and(|report| report.name == format!("controllers/{leader}")) {
            tokio::time::sleep(FOLLOWER_WAIT).await;
            result = report(&alone, "").await;
        }
        match result {
            Err(Error::Refused(status))
                if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) =>
            {
                return Err(Error::Refused(status));
            }
            result => bundle.add_machine(address, result),
        }
    }
    for name in status.members.iter().map(|member| format!("controllers/{}", member.id)) {
        if !bundle.files.contains_key(&format!("{name}/log.txt")) {
            bundle.missing.push(format!("{name}: it is down, or its address is not in --server"));
        }
    }
    if let Err(error) = Box::pin(add_cluster(context, &mut bundle)).await {
        bundle.missing.push(format!("the cluster's state: {error}"));
        if let Some(findings) = doctor::without_leader(context).await {
            bundle.add("doctor.txt", Ok(pages::findings(&findings, true)));
            let nodes = findings.iter().map(|found| found.subject.clone());
            let nodes = BTreeSet::from_iter(nodes.filter(|name| name.starts_with("nodes/")));
            add_nodes(context, &mut bundle, Vec::from_iter(nodes)).await;
        }
    }

    let missing = std::mem::take(&mut bundle.missing);
    missing.iter().for_each(|line| eprintln!("warning: not included: {line}"));
    if !missing.is_empty() {
        bundle.add("missing.txt", Ok(missing.join("\n") + "\n"));
    }
    bundle.write(file.handle()?).map_err(|error| failed(path, &error))?;
    file.finish()?;
    let summary = serde_json::json!({"file": path.display().to_string(), "missing": missing});
    let text = || format!("{} saved with {}\n", path.display(), plural(bundle.files.len(), "file"));
    context.answer(|| Ok(format!("{summary}\n")), text)
}

/// Leaves out domains, whose specifications have user data.
async fn add_cluster(context: &Context, bundle: &mut Bundle) -> Result<(), Error> {
    let nodes =
        all_pages!(context, NodeServiceClient::list_nodes, ListNodesRequest::default(), nodes);
    bundle.add("nodes.json", json::array(&nodes));
    add_nodes(context, bundle, nodes.into_iter().map(|node| node.name).collect()).await;
    let findings = doctor::check(context, None).await;
    bundle.add("doctor.txt", findings.map(|findings| pages::findings(&findings, true)));
    let policy = call!(context, ClusterServiceClient::get_policy, GetPolicyRequest {})?;
    bundle.add("policy.json", json::object(&policy));
    let request = ListEventsRequest { page_size: EVENTS_MAX, ..Default::default() };
    let events = call!(context, EventServiceClient::list_events, request)?.events;
    bundle.add("events.txt", Ok(events.iter().map(pages::event).collect()));
    let pools = call!(context, PoolServiceClient::list_pools, ListPoolsRequest::default())?.pools;
    bundle.add("pools.json", json::array(&pools));
    Ok(())
}

async fn add_nodes(context: &Context, bundle: &mut Bundle, names: Vec<String>) {
    let reports = stream::iter(&names).map(|name| Box::pin(report(context, name)));
    for (name, result) in
        names.iter().zip(reports.buffered(NODES_AT_ONCE).collect::<Vec<_>>().await)
    {
        bundle.add_machine(name, result);
    }
}

async fn report(context: &Context, node: &str) -> Result<MachineReport, Error> {
    let request = GetMachineReportRequest { node: node.into() };
    call!(context, DoctorServiceClient::get_machine_report, request)
}

#[derive(Default)]
struct Bundle {
    files: BTreeMap<String, String>,
    /// One error message for each part that could not be collected.
    missing: Vec<String>,
}

impl Bundle {
    fn add(&mut self, name: &str, content: Result<String, Error>) {
        match content {
            Ok(text) => drop(self.files.insert(name.into(), text)),
            Err(error) => self.missing.push(format!("{name}: {error}")),
        }
    }

    fn add_machine(&mut self, subject: &str, report: Result<MachineReport, Error>) {
        match report {
            Ok(MachineReport { name, files }) => {
                // A node chooses these names, which must not lead out of its directory.
                let files =
                    files.into_iter().filter(|(file, _)| !file.contains('/') && file != "..");
                self.files.extend(files.map(|(file, text)| (format!("{name}/{file}"), text)));
            }
            Err(error) => self.add(subject, Err(error)),
        }
    }

    fn write(&self, file: File) -> io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, text) in &self.files {
            let text = hide_url_secrets(text);
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
            archive.append_data(&mut header, format!("drover-support/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish().map(drop)
    }
}

/// Removes the query and the user of each URL. Errors quote the URLs of images and webhooks.
fn hide_url_secrets(text: &str) -> String {
    let mut parts = text.split("://");
    let mut hidden = parts.next().unwrap_or_default().to_owned();
    let mut is_in_query = false;
    for part in parts {
        let end = part.find(|c: char| c.is_whitespace() || c == '"').unwrap_or(part.len());
        let (url, rest) = part.split_at(end);
        // A query can hold another URL.
        if !is_in_query {
            let (address, query) =
                url.split_once('?').map_or((url, ""), |(address, _)| (address, "?…"));
            let host_end = address.find('/').unwrap_or(address.len());
            let start = address[..host_end].rfind('@').map_or(0, |at| at + 1);
            hidden.extend(["://", &address[start..], query]);
        }
        is_in_query = rest.is_empty() && (is_in_query || url.contains('?'));
        hidden += rest;
    }
    hidden
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_lose_their_queries_and_users() {
        let text =
            "a https://u:p@x.example/i.img?private_token=s&next=http://y/?k=s 404\n\"http://z/@a\"";
        assert_eq!(hide_url_secrets(text), "a https://x.example/i.img?… 404\n\"http://z/@a\"");
    }
}
