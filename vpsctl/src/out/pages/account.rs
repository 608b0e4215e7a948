//! Text output for the resources of a tenant that orders for itself.

use drover_proto::v1::{Resource, ResourceMetadata, resource::Detail};
use drover_types::format_size;

use super::{Page, firewall::rules};
use crate::out::{
    human::{enum_name, or_dash, short, short_or_dash},
    table::Table,
};

/// `domains` provides the display names of the domains that use the resources.
pub(crate) fn resources(all: &[Resource], domains: &[Resource]) -> String {
    let mut table = Table::new(&["NAME", "DISPLAY NAME", "PROTECTION", "LABELS", "USED BY"]);
    for resource in all {
        let metadata = resource.metadata.clone().unwrap_or_default();
        table.row(vec![
            short(&resource.name).to_owned(),
            display_name(resource).to_owned(),
            or_dash(&protection(&metadata)),
            or_dash(&labels(&metadata)),
            or_dash(&users(resource, domains)),
        ]);
    }
    table.render()
}

pub(crate) fn resource(resource: &Resource, domains: &[Resource]) -> String {
    let mut page = Page::default();
    page.line("name", short(&resource.name));
    page.text.extend(resource.metadata.as_ref().map(metadata));
    page.line("used by", &users(resource, domains));
    let Some(Detail::SharedFirewall(shared)) = &resource.detail else { return page.text };
    for selector in &shared.label_selectors {
        page.line("selector", selector);
    }
    let all: Vec<_> = shared.rules.iter().filter_map(|it| it.rule.clone()).collect();
    if all.is_empty() {
        page.line("rules", "none: it allows no incoming connections");
        return page.text;
    }
    format!("{}\n{}", page.text, rules(&all))
}

/// A tenant's own volumes, whose nodes and pools it does not see.
pub(crate) fn tenant_volumes(all: &[Resource], domains: &[Resource]) -> String {
    let mut table = Table::new(&["NAME", "DISPLAY NAME", "STATE", "DOMAIN", "LOCATION", "SIZE"]);
    for resource in all {
        let Some(Detail::Volume(volume)) = &resource.detail else { continue };
        table.row(vec![
            short(&resource.name).to_owned(),
            display_name(resource).to_owned(),
            enum_name(volume.state().as_str_name(), "VOLUME_STATE_"),
            or_dash(&users(resource, domains)),
            short_or_dash(&resource.location),
            format_size(volume.size_bytes),
        ]);
    }
    table.render()
}

pub(crate) fn metadata(metadata: &ResourceMetadata) -> String {
    let mut page = Page::default();
    page.line("display name", &metadata.display_name);
    page.line("description", &metadata.description);
    page.line("tenant labels", &labels(metadata));
    page.line("protection", &protection(metadata));
    page.text
}

fn display_name(resource: &Resource) -> &str {
    resource.metadata.as_ref().map_or("", |metadata| &metadata.display_name)
}

fn users(resource: &Resource, domains: &[Resource]) -> String {
    let is_user = |domain: &&Resource| resource.references.iter().any(|it| it.name == domain.name);
    domains.iter().filter(is_user).map(display_name).collect::<Vec<_>>().join(",")
}

fn labels(metadata: &ResourceMetadata) -> String {
    let pairs = metadata.labels.iter().map(|(key, value)| format!("{key}={value}"));
    pairs.collect::<Vec<_>>().join(",")
}

fn protection(metadata: &ResourceMetadata) -> String {
    let all = [
        metadata.delete_protection.then_some("delete"),
        metadata.reinstall_protection.then_some("reinstall"),
    ];
    all.into_iter().flatten().collect::<Vec<_>>().join(",")
}
