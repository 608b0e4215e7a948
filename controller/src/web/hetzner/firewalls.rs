//! Shared firewalls.

use drover_proto::v1::{
    CreateSharedFirewallRequest, FirewallDirection, FirewallProtocol, FirewallRule,
    FirewallTargets, Resource, ResourceReference, SelectorMatches, SharedRule,
    UpdateSharedFirewallRequest,
};
use drover_types::is_ipv6_text;
use prost::Message;

use super::actions;
use super::api::{Api, Command, LOOKUPS_MAX};
use super::collections::show;
use super::error::{Error, Result};
use super::input::{Body, Key, Labels, check};
use super::json::{EMPTY, Json, time};
use super::resource::{Page, firewall, metadata, named, non_empty};

input! {
    Create { name: String, labels: Labels, rules: Vec<Rule>, apply_to: Vec<Target> }
    Rule {
        direction: String,
        protocol: String,
        port: String,
        source_ips: Vec<String>,
        destination_ips: Vec<String>,
        description: String,
    }
    Target { r#type: String, server: Option<ServerKey>, label_selector: Option<Selector> }
    ServerKey { id: Key }
    Selector { selector: String }
    SetRules { rules: Vec<Rule> }
    Apply { apply_to: Vec<Target> }
    Remove { remove_from: Vec<Target> }
}

pub(super) fn render(page: &Page) -> Vec<Json> {
    let render_firewall = |resource: &Resource| {
        let (shared, metadata) = (firewall(resource), metadata(resource));
        let servers = shared
            .domains
            .iter()
            .map(|domain| SelectorMatches { domains: vec![domain.number], ..Default::default() });
        let targets = servers
            .map(|one| one.encode_to_vec())
            .chain(resource.selector_matches.iter().map(Message::encode_to_vec));
        let rules = shared.rules.iter().map(Message::encode_to_vec).collect();
        object! {
            id: resource.number,
            name: metadata.display_name,
            created: time(resource.create_time),
            labels: metadata.labels,
        }
        .and_json("rules", Json::Expanded(rules, render_rule))
        .and_json("applied_to", Json::Expanded(targets.collect(), render_target))
    };
    page.resources.iter().map(render_firewall).collect()
}

/// A target without a selector is one server.
fn render_target(encoded: &[u8]) -> Vec<Json> {
    let target = SelectorMatches::decode(encoded).unwrap_or_default();
    let servers =
        target.domains.iter().map(|id| object! {r#type: "server", server: object! {id: id}});
    let servers = Vec::from_iter(servers);
    if target.label_selector.is_empty() {
        return servers;
    }
    vec![object! {
        r#type: "label_selector",
        label_selector: object! {selector: target.label_selector},
        applied_to_resources: servers,
    }]
}

/// A rule of Drover's own API can have several ports or all protocols, and then becomes several.
fn render_rule(encoded: &[u8]) -> Vec<Json> {
    let shared = SharedRule::decode(encoded).unwrap_or_default();
    let rule = shared.rule.unwrap_or_default();
    let with_length = |remote: &String| match (remote.contains('/'), is_ipv6_text(remote)) {
        (true, _) => remote.clone(),
        (false, is_ipv6) => format!("{remote}/{}", if is_ipv6 { 128 } else { 32 }),
    };
    let remotes: Vec<_> = match rule.remotes.is_empty() {
        true => vec!["0.0.0.0/0".into(), "::/0".into()],
        false => rule.remotes.iter().map(with_length).collect(),
    };
    let (direction, sources, destinations) = match rule.direction() {
        FirewallDirection::Outgoing => ("out", Vec::new(), remotes),
        _ => ("in", remotes, Vec::new()),
    };
    let protocols: &[&str] = match rule.protocol() {
        FirewallProtocol::Tcp => &["tcp"],
        FirewallProtocol::Udp => &["udp"],
        FirewallProtocol::Icmp => &["icmp"],
        FirewallProtocol::Other => &[&rule.ip_protocol],
        FirewallProtocol::Unspecified => &["tcp", "udp", "icmp", "esp", "gre"],
    };
    let (mut all, [sources, destinations]) =
        (Vec::new(), [sources, destinations].map(|list| Json::of(&list)));
    for protocol in protocols {
        let any =
            rule.ports.is_empty().then_some(matches!(*protocol, "tcp" | "udp").then_some("any"));
        all.extend(rule.ports.iter().map(|port| Some(port.as_str())).chain(any).map(|port| {
            object! {
                direction: direction,
                protocol: protocol,
                port: port,
                source_ips: sources,
                destination_ips: destinations,
                description: non_empty(&shared.description),
            }
        }));
    }
    all
}

fn rules(given: Vec<Rule>) -> Result<Vec<SharedRule>> {
    let parse_rule = |(index, given): (usize, Rule)| {
        let field = |name: &str| format!("rules[{index}].{name}");
        let (sources, destinations) =
            (("source_ips", given.source_ips), ("destination_ips", given.destination_ips));
        let (direction, (used, remotes), (unused, others)) = match given.direction.as_str() {
            "in" => (FirewallDirection::Incoming, sources, destinations),
            "out" => (FirewallDirection::Outgoing, destinations, sources),
            _ => return Err(Error::invalid(&field("direction"), "expected in or out")),
        };
        // In `drover.v1`, an empty list or protocol would allow everything.
        check(
            !remotes.is_empty(),
            &field(used),
            "expected at least one subnet, such as 0.0.0.0/0",
        )?;
        check(others.is_empty(), &field(unused), "expected none in this direction")?;
        let protocol = given.protocol.as_str();
        check(
            ["tcp", "udp", "icmp", "esp", "gre"].contains(&protocol),
            &field("protocol"),
            "expected tcp, udp, icmp, esp or gre",
        )?;
        let has_ports = matches!(protocol, "tcp" | "udp");
        check(
            !has_ports || !given.port.is_empty(),
            &field("port"),
            "expected a port, a range or any",
        )?;
        let ports =
            Vec::from_iter(Some(given.port).filter(|port| !matches!(port.as_str(), "" | "any")));
        let rule = FirewallRule {
            direction: direction.into(),
            ip_protocol: given.protocol,
            ports,
            remotes,
            ..Default::default()
        };
        Ok(SharedRule { rule: Some(rule), description: given.description })
    };
    given.into_iter().enumerate().map(parse_rule).collect()
}

/// A server that does not exist is an error, unless it `may_be_gone`.
async fn targets(
    api: &Api,
    given: Vec<Target>,
    may_be_gone: bool,
) -> Result<Option<FirewallTargets>> {
    let (mut servers, mut label_selectors) = (Vec::new(), Vec::new());
    for target in given {
        match (target.r#type.as_str(), target.server, target.label_selector) {
            ("server", Some(server), None) => servers.push(server.id),
            ("label_selector", None, Some(labels)) => label_selectors.push(labels.selector),
            _ => {
                return Err(Error::invalid(
                    "type",
                    "expected server or label_selector, with the field of that name",
                ));
            }
        }
    }
    check(
        servers.len() <= LOOKUPS_MAX,
        "servers",
        &format!("expected at most {LOOKUPS_MAX} in one request"),
    )?;
    let mut domains = Vec::new();
    for key in &servers {
        match api.find("servers", key).await {
            Err(error) if may_be_gone && error.code == "not_found" => {}
            server => domains.push(server?.name),
        }
    }
    Ok(Some(FirewallTargets { domains, label_selectors }))
}

pub(super) async fn create(api: &Api, given: Create) -> Result<Json> {
    let request = CreateSharedFirewallRequest {
        metadata: named(given.name, given.labels)?,
        rules: rules(given.rules)?,
        apply_to: targets(api, given.apply_to, false).await?,
        ..Default::default()
    };
    let created: ResourceReference = api.change(request).await?;
    Ok(show(api, &created.name).await?.and("actions", &EMPTY))
}

pub(super) async fn run(api: &Api, resource: &Resource, action: &str, body: Body) -> Result<Json> {
    let mut request =
        UpdateSharedFirewallRequest { name: resource.name.clone(), ..Default::default() };
    let command = match action {
        "set_rules" => {
            (request.rules, request.clear_rules) =
                (rules(body.parse_object::<SetRules>()?.rules)?, true);
            "set_firewall_rules"
        }
        "apply_to_resources" => {
            request.apply_to = targets(api, body.parse::<Apply>()?.apply_to, false).await?;
            "apply_firewall"
        }
        "remove_from_resources" => {
            // Terraform removes a server that it has replaced after deleting it.
            request.remove_from = targets(api, body.parse::<Remove>()?.remove_from, true).await?;
            "remove_firewall"
        }
        _ => return Err(Error::unknown_path()),
    };
    let begun = api.act(Command::on(resource, command), request).await?;
    Ok(object! {actions: vec![actions::render_action(&begun)]})
}
