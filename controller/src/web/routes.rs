//! Maps REST paths to gRPC methods, using the `google.api.http` options of the descriptors.

use std::sync::LazyLock;

use drover_proto::Method;
use prost_reflect::MethodDescriptor;

use crate::model::POOL;

pub(super) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let methods = POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    methods.filter_map(Route::new).collect()
});

/// A path has at most one variable, which is one segment: `/v1/{name=domains/*}:start`,
/// `/v1/members/{id}`.
pub(super) struct Route {
    pub(super) method: Method,
    pub(super) descriptor: MethodDescriptor,
    /// The HTTP method.
    pub(super) verb: String,
    /// If false, the request's fields come from the query string.
    pub(super) has_body: bool,
    /// The path before and after the variable.
    pub(super) before: String,
    pub(super) after: String,
    /// The variable's field, such as `domain.name`; empty without one.
    pub(super) field: String,
    /// The prefix of the field's value, such as `domains/`.
    pub(super) collection: String,
}

impl Route {
    fn new(descriptor: MethodDescriptor) -> Option<Self> {
        let method = Method::from_path(&format!(
            "/{}/{}",
            descriptor.parent_service().full_name(),
            descriptor.name()
        ))?;
        let options = descriptor.options();
        let rule = options.get_extension(&POOL.get_extension_by_name("google.api.http")?);
        let rule = rule.as_message()?;
        let (verb, template) = rule.fields().find(|(field, _)| field.name() != "body")?;
        let template = template.as_str()?;
        let (before, rest) = template.split_once('{').unwrap_or((template, "}"));
        let (variable, after) = rest.split_once('}')?;
        let (field, pattern) = variable.split_once('=').unwrap_or((variable, ""));
        let collection = pattern.trim_end_matches('*').to_owned();
        Some(Self {
            method,
            descriptor,
            verb: verb.name().to_ascii_uppercase(),
            has_body: rule.has_field_by_name("body"),
            before: format!("{before}{collection}"),
            after: after.to_owned(),
            field: field.to_owned(),
            collection,
        })
    }

    /// The variable, still percent-encoded, if the path is this route's.
    pub(super) fn matches<'a>(&self, path: &'a str) -> Option<&'a str> {
        let variable = path.strip_prefix(&self.before)?.strip_suffix(&self.after)?;
        (variable.is_empty() == self.field.is_empty() && !variable.contains(['/', ':']))
            .then_some(variable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_has_its_own_path_unless_it_streams_bytes() {
        let without =
            Method::ALL.iter().filter(|method| ROUTES.iter().all(|route| route.method != **method));
        let mut without: Vec<_> = without.map(|method| method.name()).collect();
        without.sort_unstable();
        assert_eq!(
            without,
            [
                "AttachConsole",
                "AttachScreen",
                "BackupCluster",
                "ImportImage",
                "ReadSnapshot",
                "WriteVolume"
            ]
        );
        for route in ROUTES.iter() {
            let path = [
                route.before.as_str(),
                if route.field.is_empty() { "" } else { "x" },
                &route.after,
            ]
            .concat();
            let found = ROUTES
                .iter()
                .filter(|other| other.verb == route.verb && other.matches(&path).is_some());
            assert_eq!(found.count(), 1, "{path}");
            assert_eq!(
                route.verb == "GET",
                crate::api::access::rights::is_read(route.method),
                "{path}"
            );
        }
    }
}
