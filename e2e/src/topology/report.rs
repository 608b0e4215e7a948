//! Collects the state of a lab's networks after a failure.

use std::fs;
use std::path::Path;

use crate::cluster::servers;
use crate::lab::ROUTERS;
use crate::secrets::Secrets;
use crate::vpsctl::Vpsctl;
use crate::{Error, Lab, Result};

const ROUTES: &str = "ip -br address; ip -4 route; ip -6 route";
const HOST_SUMMARY: &str = "exec 2>&1; ip -br address; ip -4 rule; ip -6 rule; \
    ip route show table all | grep -vE 'table local|^fe80'; ip neighbour show proxy; \
    bridge fdb | grep -vE '^(33:33|01:00)'; \
    journalctl --no-pager -o cat -n 15 -u drover-agent; true";
const HOST_DETAILS: &str = "exec 2>&1; ip -s -d link; ip neighbour; nft list ruleset; wg show; \
    birdc show protocols all; birdc show route table all; nstat -s; true";

/// Returns a summary, and writes it with the details to `network.txt` in `folder`.
pub fn describe(lab: &Lab, folder: &Path) -> Result<String> {
    let section = |title: &str, text: Result<String>| {
        format!("--- {title}\n{}\n", text.unwrap_or_else(|error| error.to_string()).trim_end())
    };
    let vpsctl = Vpsctl::new(lab.netns(), servers(), Some(Secrets::of(lab.name())));
    let call = |line: &str| section(line, vpsctl.run_line(&format!("--timeout 20s {line}")));
    let mut summary = ["network list", "domain list", "floating list"].map(call).concat();
    let mut details = ["network list -o json", "doctor"].map(call).concat();
    summary += &section("client", lab.netns().shell(&format!("{ROUTES}; nft list counters")));
    details += &section("client", lab.netns().shell("ip neighbour; nft list ruleset"));
    for name in ROUTERS.into_iter().filter(|name| lab.router(name).exists()) {
        summary += &section(name, lab.router(name).shell(ROUTES));
    }
    for host in lab.hosts()? {
        let ssh = lab.ssh(&host)?;
        summary += &section(&host, ssh.run(HOST_SUMMARY));
        details += &section(&host, ssh.run(HOST_DETAILS));
    }
    let path = folder.join("network.txt");
    fs::write(&path, format!("{summary}{details}")).map_err(Error::io("cannot write", &path))?;
    Ok(format!("{summary}--- rule sets and more: {}", path.display()))
}
