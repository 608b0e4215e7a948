//! Compares the Hetzner-compatible API with Drover's own REST API, for one tenant with one full page
//! of servers.

use serde_json::{Value, json};

use super::api::{Caller, Protocol, Work, round};
use crate::Result;
use crate::bench::stats::{Spread, row};

pub(super) const SERVERS: usize = 50;

/// The tenant's clients, spread over all members.
pub(super) struct Customer {
    callers: Vec<Caller>,
    server_path: &'static str,
}

impl Customer {
    /// Creates the tenant and its servers.
    pub(super) async fn new(
        administrator: &Caller,
        members: &[String],
        count: usize,
    ) -> Result<Self> {
        let tenant = json!({ "name": "tenants/tools", "ordering": true });
        administrator.post("/v1/tenants", json!({ "tenant": tenant })).await?;
        for number in 0..SERVERS {
            let order = json!({
                "name": format!("domains/tools--web{number}"), "tenant": "tenants/tools",
                "plan": "plans/small", "image": "images/debian",
            });
            administrator.post("/v1/domains:order", order).await?;
        }
        let token = json!({ "token": {
            "name": "tokens/tools", "role": "ROLE_TENANT", "tenant": "tools", "mayOrder": true,
            "callsPerSecond": 1_000_000,
        }});
        let created = administrator.json("POST", "/v1/tokens", token.to_string().into()).await?;
        let caller = |address: &String| {
            Caller::new(address, created["secret"].as_str().unwrap_or_default(), Protocol::Rest)
        };
        let listed =
            caller(&members[0]).json("GET", "/hetzner/v1/servers?name=web25", Vec::new()).await?;
        let server_path = format!("/hetzner/v1/servers/{}", listed["servers"][0]["id"]).leak();
        Ok(Self { callers: members.iter().cycle().take(count).map(caller).collect(), server_path })
    }

    pub(super) async fn measure(&self, domains: usize, runs: u32, warm_up: u32) -> Result<Value> {
        let mut line = json!({ "domains": domains });
        for (name, own, compatible) in [
            ("get", "/v1/domains/tools--web25", self.server_path),
            ("list", "/v1/domains", "/hetzner/v1/servers?per_page=50"),
        ] {
            let mut rounds = Vec::new();
            for _ in 0..warm_up + runs {
                let (own, _) = round(&self.callers, Work::Fetch(own)).await?;
                let (compatible, _) = round(&self.callers, Work::Fetch(compatible)).await?;
                rounds.push([own, compatible, compatible / own]);
            }
            println!("a tenant's {name} among {domains} domains");
            for (at, key) in ["rest_per_second", "hetzner_per_second", "ratio"].iter().enumerate() {
                let spread =
                    Spread::of(rounds.iter().skip(warm_up as usize).map(|figures| figures[at]));
                println!("{}", row(&format!("  {key}"), &spread));
                line[name][key] = spread.json();
            }
        }
        Ok(line)
    }
}
