//! Parsers for resource names (`web1` or `domains/web1`), with the controller's validation rules.

use drover_types::{
    BackupId, BackupTargetId, CatalogEntryId, DomainId, FloatingAddressId, ImageId, LocationId,
    NetworkId, NodeId, OperationId, PlanId, PoolId, SnapshotId, TenantId, TokenId, VolumeId,
    WebhookId,
};

use super::accepted;

/// Defines one parser per collection, which returns the full resource name.
macro_rules! names {
    ($($function:ident: $id:ident in $collection:literal, such as $example:literal;)*) => {$(
        #[doc = concat!("`", $collection, "/{id}`, from `{id}` or the whole name.")]
        pub(crate) fn $function(text: &str) -> Result<String, String> {
            let id = id_in($collection, $example, text)?;
            $id::parse(id).map(|id| id.name()).map_err(|rejection| accepted(&rejection))
        }
    )*};
}
names! {
    node: NodeId in "nodes", such as "host1";
    domain: DomainId in "domains", such as "web1";
    image: ImageId in "images", such as "debian13";
    catalog_entry: CatalogEntryId in "catalogEntries", such as "debian-13";
    volume: VolumeId in "volumes", such as "web1-0";
    snapshot: SnapshotId in "snapshots", such as "before-upgrade";
    network: NetworkId in "networks", such as "lan";
    floating_address: FloatingAddressId in "floatingAddresses", such as "www";
    token: TokenId in "tokens", such as "ci";
    tenant: TenantId in "tenants", such as "acme";
    location: LocationId in "locations", such as "fra";
    plan: PlanId in "plans", such as "small";
    webhook: WebhookId in "webhooks", such as "dns";
    backup_target: BackupTargetId in "backupTargets", such as "offsite";
}

/// `operations/{uuid}`, from the UUID or the whole name.
pub(crate) fn operation(text: &str) -> Result<String, String> {
    let id = id_in("operations", "UUID", text)?.to_ascii_lowercase();
    OperationId::parse(&id)
        .map(|id| id.name())
        .map_err(|_| "invalid operation: a UUID is expected (see vpsctl operation list)".to_owned())
}

/// `backups/{uuid}`, from the UUID or the whole name.
pub(crate) fn target_backup(text: &str) -> Result<String, String> {
    let id = id_in("backups", "UUID", text)?.to_ascii_lowercase();
    BackupId::parse(&id)
        .map(|id| id.name())
        .map_err(|_| "invalid backup: a UUID is expected (see vpsctl backup list)".to_owned())
}

/// The name of a saved login, which is also used as a file name.
pub(crate) fn context(text: &str) -> Result<String, String> {
    TokenId::parse(text.trim()).map(|id| id.to_string()).map_err(|rejection| accepted(&rejection))
}

/// A pool id, which is not qualified by a node.
pub(crate) fn pool(text: &str) -> Result<String, String> {
    if text.contains('/') {
        return Err("must not contain a slash: a pool's id is expected, such as ssd".to_owned());
    }
    PoolId::parse(text).map(|id| id.as_str().to_owned()).map_err(|rejection| {
        format!("a pool's id is expected, such as ssd; {}", accepted(&rejection))
    })
}

const COLLECTIONS: [&str; 15] = [
    "locations",
    "nodes",
    "domains",
    "operations",
    "images",
    "volumes",
    "snapshots",
    "networks",
    "floatingAddresses",
    "tokens",
    "tenants",
    "plans",
    "webhooks",
    "backups",
    "backupTargets",
];

/// Strips the optional collection prefix.
fn id_in<'a>(collection: &str, example: &str, text: &'a str) -> Result<&'a str, String> {
    let expected = format!("{example} or {collection}/{example} is expected");
    match text.trim().split_once('/') {
        _ if text.trim().is_empty() => Err(format!("is empty: {expected}")),
        None => Ok(text.trim()),
        Some((c, id)) if c == collection && !id.is_empty() && !id.contains('/') => Ok(id),
        Some((c, _)) if c != collection && COLLECTIONS.contains(&c) => {
            Err(format!("has the wrong resource type ({c}): {expected}"))
        }
        Some(_) => Err(format!("contains an unexpected slash: {expected}")),
    }
}

/// The subject of an event or the target of an operation.
pub(crate) fn subject(text: &str) -> Result<String, String> {
    match text.split_once('/') {
        None if text == "cluster" => Ok(text.to_owned()),
        Some(("nodes", _)) => node(text),
        Some(("domains", _)) => domain(text),
        Some(("volumes", _)) => volume(text),
        Some(("operations", _)) => operation(text),
        _ => Err("domains/NAME, nodes/NAME, volumes/NAME, operations/UUID or cluster is expected"
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_and_without_collection() {
        assert_eq!(node("host1"), Ok("nodes/host1".to_owned()));
        assert_eq!(domain("domains/web1"), Ok("domains/web1".to_owned()));
        assert_eq!(image(" debian13 "), Ok("images/debian13".to_owned()));
        assert_eq!(volume("volumes/web1-0"), Ok("volumes/web1-0".to_owned()));
        assert_eq!(snapshot("a"), Ok("snapshots/a".to_owned()));
        assert_eq!(network("lan"), Ok("networks/lan".to_owned()));
        assert_eq!(pool("ssd"), Ok("ssd".to_owned()));
        for (text, expected) in [
            ("", "is empty: host1 or nodes/host1 is expected"),
            (
                "domains/web1",
                "has the wrong resource type (domains): host1 or nodes/host1 is expected",
            ),
            ("nodes/", "contains an unexpected slash"),
            ("nodes/a/b", "contains an unexpected slash"),
            ("a/b", "contains an unexpected slash"),
        ] {
            assert!(node(text).unwrap_err().starts_with(expected), "{text}");
        }
        assert!(pool("nodes/host1/pools/ssd").unwrap_err().contains("a pool's id is expected"));
        assert!(pool("").unwrap_err().contains("a pool's id is expected"));
    }

    /// The controller rejects these with the same message.
    #[test]
    fn invalid_ids_are_rejected_locally() {
        for bad in ["Web1", "web_1", "-web", "web-", "wéb", &"x".repeat(64)] {
            let refused = domain(bad).unwrap_err();
            assert!(
                refused.starts_with("accepted: an id: 1 to 63 of a-z, 0-9 and '-'"),
                "{refused}"
            );
        }
        assert!(volume(&format!("{}-memory", "x".repeat(63))).is_ok());
    }

    #[test]
    fn operations_are_uuids() {
        let uuid = "6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a";
        assert_eq!(operation(uuid), Ok(format!("operations/{uuid}")));
        assert_eq!(operation(&uuid.to_uppercase()), Ok(format!("operations/{uuid}")));
        assert_eq!(operation(&format!("operations/{uuid}")), Ok(format!("operations/{uuid}")));
        assert!(operation("web1").unwrap_err().contains("a UUID is expected"));
    }

    #[test]
    fn subjects_need_their_collection() {
        assert_eq!(subject("nodes/host1"), Ok("nodes/host1".to_owned()));
        assert_eq!(subject("cluster"), Ok("cluster".to_owned()));
        assert_eq!(subject("volumes/a"), Ok("volumes/a".to_owned()));
        assert!(subject("volumes/").is_err());
        assert!(subject("web1").is_err());
    }
}
