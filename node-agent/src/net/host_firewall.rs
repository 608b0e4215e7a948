//! `vpsctl doctor`'s checks of the host's own nftables rules, which include those of `iptables-nft`,
//! ufw, firewalld and Docker.
//!
//! A packet must pass every forward chain, so the agent cannot overrule a drop in another table. The
//! check follows a guest's packet through those chains, knowing only its interfaces.

use std::collections::BTreeSet;

use drover_proto::v1::Finding;
use drover_types::ManagedBridge;
use serde_json::Value;

use super::flush_guard::GUARD_TABLE;
use super::tools::{NFT, run};

const ALLOW_FORWARDING: &str = "/usr/share/drover/allow-forwarding";
/// The kernel's limit for nested jumps.
const DEPTH_MAX: u32 = 16;

/// The interfaces through which a forwarded packet enters and leaves.
type Path<'a> = (&'a str, &'a str);

/// Checks the traffic between routed guests and `uplinks`, and within the `filtered_bridges`.
pub(crate) async fn check(uplinks: &[String], filtered_bridges: &BTreeSet<String>) -> Vec<Finding> {
    let routed = ManagedBridge::Routed.to_string();
    let both_ways = uplinks.iter().flat_map(|uplink| [(&routed, uplink), (uplink, &routed)]);
    let paths = both_ways.chain(filtered_bridges.iter().map(|bridge| (bridge, bridge)));
    let paths: Vec<Path<'_>> = paths.map(|(from, to)| (from.as_str(), to.as_str())).collect();
    let own = filtered_bridges.iter().filter(|name| ManagedBridge::from_name(name).is_none());
    let command =
        own.fold(ALLOW_FORWARDING.to_owned(), |command, name| format!("{command} {name}"));
    let advice = format!(
        "for ufw, firewalld or Docker, run {command}; otherwise accept this traffic in that chain"
    );
    let findings = async {
        let chains = list(&["chains"]).await?;
        let forwarding = match first_drop(&chains, &paths).await? {
            Some(message) => Finding::new("host-firewall", message).fail(&advice),
            None => {
                Finding::new("host-firewall", "no nftables rule of the host drops guests' traffic")
            }
        };
        Ok::<_, String>(vec![forwarding, guard(&chains)])
    };
    findings.await.unwrap_or_else(|why| {
        let message = format!("cannot read the host's rules: {why}");
        vec![Finding::new("host-firewall", message).warn_if(true, "check nft list ruleset")]
    })
}

fn guard(chains: &[Value]) -> Finding {
    let exists = objects(chains, "chain").any(|chain| chain["table"] == GUARD_TABLE);
    let effect = if exists { "stop guests' traffic" } else { "leave guests unfiltered" };
    let message = format!("nft flush ruleset would {effect} until the agent restores its rules");
    Finding::new("firewall-guard", message)
        .warn_if(!exists, "check the agent's log; the guard needs Linux 5.13 or later")
}

async fn list(what: &[&str]) -> Result<Vec<Value>, String> {
    let output = run(NFT, &[&["--json", "--terse", "list"], what].concat(), "").await?;
    let mut answer: Value = serde_json::from_slice(&output).map_err(|error| error.to_string())?;
    Ok(answer["nftables"].as_array_mut().map(std::mem::take).unwrap_or_default())
}

fn objects<'a>(items: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    items.iter().filter_map(move |item| item.get(kind))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Describes the first rule or policy that drops the packets of a path.
async fn first_drop(chains: &[Value], paths: &[Path<'_>]) -> Result<Option<String>, String> {
    for chain in objects(chains, "chain").filter(|chain| chain["hook"] == "forward") {
        let [family, table, name] = ["family", "table", "name"].map(|key| text(&chain[key]));
        if paths.is_empty()
            || table.starts_with("drover")
            || !["ip", "ip6", "inet"].contains(&family)
        {
            continue;
        }
        let rules = list(&["table", family, table]).await?;
        for &(from, to) in paths {
            let cause = match follow(&rules, name, (from, to), 0) {
                Some(Verdict::Drop(rule)) => {
                    format!(
                        "the rule with handle {} in chain {}",
                        rule["handle"],
                        text(&rule["chain"])
                    )
                }
                None if chain["policy"] == "drop" => format!("the policy of chain {name}"),
                None | Some(Verdict::Accept) => continue,
            };
            return Ok(Some(format!(
                "{cause} of nftables table {family} {table} drops guests' packets from {from} to {to}"
            )));
        }
    }
    Ok(None)
}

enum Verdict<'a> {
    Accept,
    Drop(&'a Value),
}

/// The verdict of a chain, or `None` if the packet returns from it.
fn follow<'a>(table: &'a [Value], chain: &str, path: Path<'_>, depth: u32) -> Option<Verdict<'a>> {
    let rules = objects(table, "rule").filter(|rule| rule["chain"] == chain && depth < DEPTH_MAX);
    for rule in rules {
        let mut is_certain = true;
        for statement in rule["expr"].as_array().into_iter().flatten() {
            let (mut kind, mut body) = statement.as_object()?.iter().next()?;
            if kind == "vmap" {
                let mut entries = body["data"]["set"].as_array().into_iter().flatten();
                let key = known(&body["key"], path);
                let entry = entries.find(|entry| key.is_some_and(|key| includes(&entry[0], key)));
                let Some(entry) = entry else { break };
                (kind, body) = entry[1].as_object()?.iter().next()?;
            }
            let enter = || follow(table, text(&body["target"]), path, depth + 1);
            match (kind.as_str(), text(&body["name"])) {
                ("match", _) => match known(&body["left"], path) {
                    Some(key) if includes(&body["right"], key) != (body["op"] == "!=") => {}
                    // The operator may have listed the guests' subnets.
                    None if ["saddr", "daddr"]
                        .contains(&text(&body["left"]["payload"]["field"])) =>
                    {
                        is_certain = false;
                    }
                    _ => break,
                },
                ("xt", "physdev" | "set") => is_certain = false,
                ("accept", _) => return Some(Verdict::Accept),
                ("drop" | "reject", _) | ("xt", "REJECT") if is_certain => {
                    return Some(Verdict::Drop(rule));
                }
                ("return", _) if is_certain => return None,
                ("goto", _) if is_certain => return enter(),
                ("jump" | "goto", _) => match enter() {
                    Some(Verdict::Drop(_)) if !is_certain => {}
                    Some(verdict) => return Some(verdict),
                    None => {}
                },
                ("counter" | "log", _) | ("xt", "comment" | "LOG") => {}
                // A protocol, port or rate limit applies only to some of a guest's packets.
                _ => break,
            }
        }
    }
    None
}

/// The value of an expression, if it is the same for all packets of the path.
fn known<'a>(expression: &Value, (from, to): Path<'a>) -> Option<&'a str> {
    match (text(&expression["meta"]["key"]), text(&expression["ct"]["key"])) {
        ("iifname" | "iif", _) => Some(from),
        ("oifname" | "oif", _) => Some(to),
        (_, "state") => Some("untracked"),
        _ => None,
    }
}

/// Whether a name, wildcard, list or set includes the value. A named set is assumed to.
fn includes(pattern: &Value, value: &str) -> bool {
    match pattern.get("set").unwrap_or(pattern) {
        Value::Array(all) => all.iter().any(|one| includes(one, value)),
        Value::String(name) => match name.strip_suffix('*') {
            Some(prefix) => value.starts_with(prefix),
            None => name == value || name.starts_with('@'),
        },
        _ => false,
    }
}
