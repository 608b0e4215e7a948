//! The settings of this machine, and the rules for combining flags with an earlier run. No I/O.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use drover_identity::JoinToken;
use drover_proto::agent::v1::JoinRequest;
use drover_types::{CONTROLLER_PORT, ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use super::{
    args::{MachineArgs, Role, node_name},
    disk::{THIN_POOL, VOLUME_GROUP},
    host::{AGENT_ENV, CONTROLLER_ENV, JOIN_TOKEN},
    zfs::MIRROR_DATASET,
};
use crate::error::Error;

pub(super) const AGENT_PORT: u16 = 7401;
pub(super) const WEB_PORT: u16 = 7443;
pub(super) const DEFAULT_BRIDGE: &str = "br0";
pub(super) const DEFAULT_POOL_DIR: &str = "/var/lib/drover/pool";
pub(super) const UPLINKS: &str = "DROVER_UPLINKS";
pub(super) const FAILOVER_HOOK: &str = "DROVER_FAILOVER_HOOK";
const DEFAULT_CLUSTER: &str = "main";
/// The same for all kinds of pool, because a domain migrates to the pool of the same name.
const DEFAULT_POOL: &str = "local";

const START_OVER: &str = "To start over, purge and reinstall drover-agent and drover-controller, \
                          which stops this machine's guests and deletes its cluster data";

/// The cluster that the command is meant for.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    New(Option<&'a ClusterId>),
    Existing(&'a JoinToken),
}

/// The settings of this machine. Saved before the first change, so that a later run can tell its
/// own files from a manual configuration.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Plan {
    pub(super) cluster_id: String,
    /// Fingerprints of the root CAs. Empty until the first controller of a new cluster has started.
    pub(super) roots: Vec<String>,
    /// The cluster was created on this machine.
    pub(super) first: bool,
    pub(super) address: IpAddr,
    pub(super) controller: bool,
    pub(super) node: Option<NodePlan>,
    /// Every step has succeeded.
    pub(super) complete: bool,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct NodePlan {
    pub(super) name: String,
    pub(super) bridge: String,
    pub(super) pool_name: String,
    pub(super) storage: Storage,
    /// The secret of the agent's single-use token. It also identifies a repeated request.
    pub(super) secret: String,
    /// Empty unless the node routes for its guests.
    #[serde(default)]
    pub(super) uplinks: Vec<String>,
    pub(super) failover_hook: Option<PathBuf>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Storage {
    Disk(PathBuf),
    Directory(PathBuf),
    ZfsMirror([PathBuf; 2]),
    ZfsDataset(String),
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(path) => write!(f, "LVM thin on {}", path.display()),
            Self::ZfsMirror([a, b]) => {
                write!(f, "ZFS mirror of {} and {}", a.display(), b.display())
            }
            Self::ZfsDataset(name) => write!(f, "ZFS dataset {name}"),
            Self::Directory(path) => write!(f, "directory {}", path.display()),
        }
    }
}

/// The configuration and data found on this machine.
#[derive(Clone, Debug, Default)]
pub(super) struct Installed {
    pub(super) controller_env: bool,
    pub(super) controller_data: bool,
    pub(super) agent_env: bool,
    pub(super) node_certificate: bool,
    /// Any path that shows that a controller was configured here.
    pub(super) controller_path: Option<&'static str>,
    /// Any path that shows that an agent was configured here.
    pub(super) agent_path: Option<&'static str>,
}

/// Values for settings that neither a flag nor an earlier run gives.
pub(super) struct Defaults {
    pub(super) address: Option<IpAddr>,
    pub(super) name: String,
    pub(super) secret: String,
    /// The interfaces of the default routes, if the flags ask for routed mode.
    pub(super) uplinks: Vec<String>,
}

/// Rejects a machine that was configured manually or belongs to another cluster.
pub(super) fn check_ownership(
    saved: Option<&Plan>,
    installed: &Installed,
    target: Target<'_>,
    role: Role,
) -> Result<(), Error> {
    let adds_controller = role.has_controller() && saved.is_none_or(|plan| !plan.controller);
    let adds_node = role.has_node() && saved.is_none_or(|plan| plan.node.is_none());
    let controller_path = installed.controller_path.filter(|_| adds_controller);
    if let Some(path) = controller_path.or_else(|| installed.agent_path.filter(|_| adds_node)) {
        return Err(Error::Conflict(format!(
            "{path} belongs to an existing installation, which this command does not overwrite. {START_OVER}"
        )));
    }
    let Some(saved) = saved else { return Ok(()) };
    if matches!(target, Target::New(_)) && !saved.first {
        return Err(Error::Conflict(format!(
            "this machine has already joined cluster {}, and vpsctl setup is only for the first \
             machine. To finish joining or to add a role, run vpsctl join again",
            saved.cluster_id
        )));
    }
    let same_cluster = match target {
        Target::New(id) => id.is_none_or(|id| id.as_str() == saved.cluster_id),
        Target::Existing(token) => {
            token.cluster == saved.cluster_id
                && token.roots.iter().any(|root| saved.roots.contains(root))
        }
    };
    if !same_cluster {
        return Err(Error::Conflict(format!(
            "this machine already belongs to another cluster, named {}. {START_OVER}",
            saved.cluster_id
        )));
    }
    // Starting the controller would create a second, empty cluster with the same name.
    let intact = installed.controller_env && installed.controller_data;
    let starts_first = matches!(target, Target::New(_)) || saved.first && installed.controller_env;
    if starts_first && !saved.roots.is_empty() && !intact {
        return Err(Error::Conflict(format!(
            "the controller of cluster {} has lost its data or configuration: replace it or restore a \
             backup, as described in /usr/share/doc/vpsctl/recovery.md",
            saved.cluster_id
        )));
    }
    Ok(())
}

/// Rejects flags that would have no effect.
pub(super) fn check_flags(role: Role, args: &MachineArgs) -> Result<(), Error> {
    let has_name = args.name.is_some() || args.bridge.is_some() || args.pool_name.is_some();
    if !role.has_node() && (has_name || storage_flag(args).is_some()) {
        return Err(Error::Usage(
            "--name, --bridge, --disk, --zfs-mirror, --zfs-dataset, --pool-dir and --pool-name \
             apply only to a node"
                .into(),
        ));
    }
    if !role.has_node() && args.routed.is_given() {
        return Err(Error::Usage(
            "--routed, --uplink and --failover-hook apply only to a node".into(),
        ));
    }
    Ok(())
}

pub(super) fn storage_flag(args: &MachineArgs) -> Option<Storage> {
    args.disk
        .clone()
        .map(Storage::Disk)
        .or_else(|| args.pool_dir.clone().map(Storage::Directory))
        .or_else(|| args.zfs_mirror.clone().map(Storage::ZfsMirror))
        .or_else(|| args.zfs_dataset.clone().map(Storage::ZfsDataset))
}

/// A flag overrides the saved value, unless that value is already in the environment file `file`.
fn merge<T: Clone + fmt::Display + PartialEq>(
    setting: &str,
    flag: Option<&T>,
    saved: Option<&T>,
    file: Option<&str>,
) -> Result<Option<T>, Error> {
    match (flag, saved, file) {
        (Some(flag), Some(saved), Some(file)) if flag != saved => Err(Error::Conflict(format!(
            "this machine was set up with the {setting} \"{saved}\", not \"{flag}\": omit the flag. \
             To change a setting or add a pool, edit {file} as the manual describes"
        ))),
        _ => Ok(flag.or(saved).cloned()),
    }
}

impl Plan {
    /// Combines flags, the saved plan and defaults. Roles are only ever added.
    pub(super) fn new(
        target: Target<'_>,
        role: Role,
        args: &MachineArgs,
        saved: Option<&Self>,
        installed: &Installed,
        defaults: &Defaults,
    ) -> Result<Self, Error> {
        let agent_file = installed.agent_env.then_some(AGENT_ENV);
        let any_file = installed.controller_env.then_some(CONTROLLER_ENV).or(agent_file);
        let address =
            merge("address", args.address.as_ref(), saved.map(|plan| &plan.address), any_file)?;
        let address = address.or(defaults.address).ok_or_else(|| {
            Error::Usage(
                "cannot detect the address at which other machines reach this one: set --address"
                    .into(),
            )
        })?;
        let saved_node = saved.and_then(|plan| plan.node.as_ref());
        let node = match role.has_node() {
            true => Some(NodePlan::new(args, saved_node, agent_file, defaults)?),
            false => saved_node.cloned(),
        };
        let controller = role.has_controller() || saved.is_some_and(|plan| plan.controller);
        let (cluster_id, roots) = match (saved, target) {
            (Some(saved), _) => (saved.cluster_id.clone(), saved.roots.clone()),
            (None, Target::Existing(token)) => (token.cluster.clone(), token.roots.clone()),
            (None, Target::New(id)) => {
                (id.map_or(DEFAULT_CLUSTER, ClusterId::as_str).to_owned(), Vec::new())
            }
        };
        let first = matches!(target, Target::New(_))
            || saved.is_some_and(|plan| plan.first && installed.controller_env);
        let complete = saved.is_some_and(|plan| {
            plan.complete && plan.controller == controller && plan.node == node
        });
        Ok(Self { cluster_id, roots, first, address, controller, node, complete })
    }

    /// Drops the roles whose packages were purged after the setup had finished.
    pub(super) fn without_purged_roles(mut self, installed: &Installed) -> Self {
        if self.complete {
            self.controller &= installed.controller_env;
            self.node = self.node.filter(|_| installed.agent_env);
        }
        self
    }

    /// The request for the roles that the cluster has yet to register.
    pub(super) fn join_request(&self, installed: &Installed) -> JoinRequest {
        let mut request = JoinRequest::default();
        if let Some(node) = self.node.as_ref().filter(|_| !installed.node_certificate) {
            request.node = NodeId::name_of(&node.name);
            request.node_secret.clone_from(&node.secret);
        }
        if self.controller && !installed.controller_env {
            request.controller_address = self.controller_address();
        }
        request
    }

    pub(super) fn controller_address(&self) -> String {
        SocketAddr::new(self.address, CONTROLLER_PORT).to_string()
    }

    pub(super) fn web_url(&self) -> String {
        // A controller serves plain HTTP on a loopback address.
        let scheme = if self.address.is_loopback() { "http" } else { "https" };
        format!("{scheme}://{}", SocketAddr::new(self.address, WEB_PORT))
    }

    /// `members` is empty for the first controller.
    pub(super) fn controller_env(&self, id: u64, members: &BTreeMap<u64, String>) -> String {
        let mut text = format!(
            "# Created by vpsctl, which does not change it again. See drover-controller --help.\n\
             DROVER_CLUSTER_ID={}\n\
             DROVER_ID={id}\n\
             DROVER_LISTEN={}\n\
             DROVER_WEB_LISTEN={}\n\
             DROVER_ALLOW_CONTROLLER_JOIN=true\n",
            self.cluster_id,
            self.controller_address(),
            SocketAddr::new(self.address, WEB_PORT),
        );
        if !members.is_empty() {
            let members: Vec<_> =
                members.iter().map(|(id, address)| format!("{id}={address}")).collect();
            text += &format!("DROVER_MEMBERS={}\nDROVER_JOIN=true\n", members.join(","));
        }
        text
    }

    /// Lists no controllers: the agent gets them from its token, and later from the leader.
    pub(super) fn agent_env(&self, node: &NodePlan) -> String {
        let NodePlan { name, bridge, pool_name, .. } = node;
        let pool = match &node.storage {
            Storage::Disk(_) => format!("lvm:{VOLUME_GROUP}/{THIN_POOL}"),
            Storage::ZfsMirror(_) => format!("zfs:{MIRROR_DATASET}"),
            Storage::ZfsDataset(name) => format!("zfs:{name}"),
            Storage::Directory(path) => format!("dir:{}", path.display()),
        };
        let mut text = format!(
            "# Created by vpsctl, which does not change it again. See drover-agent --help.\n\
             DROVER_CLUSTER_ID={}\n\
             DROVER_NODE={name}\n\
             DROVER_JOIN_TOKEN_FILE={JOIN_TOKEN}\n\
             DROVER_MIGRATION_ADDRESS={}\n\
             DROVER_BRIDGE={bridge}\n\
             DROVER_POOLS={pool_name}={pool}\n",
            self.cluster_id, self.address,
        );
        if !node.uplinks.is_empty() {
            text += &format!("{UPLINKS}={}\n", node.uplinks.join(","));
        }
        if let Some(hook) = &node.failover_hook {
            text += &format!("{FAILOVER_HOOK}={}\n", hook.display());
        }
        text
    }
}

impl NodePlan {
    fn new(
        args: &MachineArgs,
        saved: Option<&Self>,
        file: Option<&str>,
        defaults: &Defaults,
    ) -> Result<Self, Error> {
        let name = match merge("name", args.name.as_ref(), saved.map(|node| &node.name), file)? {
            Some(name) => name,
            None => node_name(&defaults.name).map_err(|why| {
                Error::Usage(format!(
                    "cannot use the host name as the node name: {why}. Set --name"
                ))
            })?,
        };
        let bridge = merge("bridge", args.bridge.as_ref(), saved.map(|node| &node.bridge), file)?;
        let pool_name =
            merge("pool name", args.pool_name.as_ref(), saved.map(|node| &node.pool_name), file)?;
        let storage =
            merge("pool", storage_flag(args).as_ref(), saved.map(|node| &node.storage), file)?;
        let same_node = saved.filter(|node| node.name == name);
        let mut uplinks = saved.map(|node| node.uplinks.clone()).unwrap_or_default();
        let mut failover_hook = saved.and_then(|node| node.failover_hook.clone());
        // Once the file exists, `routed::check_agent_env` compares the flags with its content.
        if file.is_none() {
            if !args.routed.uplinks.is_empty() {
                uplinks.clone_from(&args.routed.uplinks);
            } else if uplinks.is_empty() {
                uplinks.clone_from(&defaults.uplinks);
            }
            failover_hook = args.routed.failover_hook.clone().or(failover_hook);
        }
        Ok(Self {
            uplinks,
            failover_hook,
            secret: same_node.map_or(&defaults.secret, |node| &node.secret).clone(),
            name,
            bridge: bridge.unwrap_or_else(|| DEFAULT_BRIDGE.into()),
            pool_name: pool_name.unwrap_or_else(|| DEFAULT_POOL.into()),
            storage: storage.unwrap_or_else(|| Storage::Directory(DEFAULT_POOL_DIR.into())),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(
        role: Role,
        args: &MachineArgs,
        saved: Option<&Plan>,
        installed: &Installed,
    ) -> Result<Plan, Error> {
        let secret = if saved.is_some() { "later" } else { "first" }.into();
        let defaults = Defaults {
            address: "fd00::1".parse().ok(),
            name: "host1".into(),
            secret,
            uplinks: Vec::new(),
        };
        check_ownership(saved, installed, Target::New(None), role)?;
        Plan::new(Target::New(None), role, args, saved, installed, &defaults)
    }

    fn disk(path: &str) -> MachineArgs {
        MachineArgs { disk: Some(path.into()), ..MachineArgs::default() }
    }

    fn finished() -> (Plan, Installed) {
        let new = plan(Role::Both, &disk("/dev/sdb"), None, &Installed::default()).unwrap();
        let installed = Installed {
            controller_env: true,
            controller_data: true,
            agent_env: true,
            node_certificate: true,
            controller_path: Some(CONTROLLER_ENV),
            agent_path: Some(AGENT_ENV),
        };
        (Plan { complete: true, roots: vec!["ab".into()], ..new }, installed)
    }

    #[test]
    fn a_repeated_run_keeps_all_settings_and_registers_nothing() {
        let (saved, installed) = finished();
        for args in [MachineArgs::default(), disk("/dev/sdb")] {
            assert_eq!(plan(Role::Both, &args, Some(&saved), &installed).unwrap(), saved);
        }
        assert_eq!(saved.join_request(&installed), JoinRequest::default());
    }

    #[test]
    fn a_setting_can_change_only_until_its_file_is_written() {
        let (saved, installed) = finished();
        let error = plan(Role::Both, &disk("/dev/sdc"), Some(&saved), &installed).unwrap_err();
        assert!(error.to_string().contains("/dev/sdb"), "{error}");
        let installed = Installed { agent_env: false, ..installed };
        let changed = plan(Role::Both, &disk("/dev/sdc"), Some(&saved), &installed).unwrap();
        assert_eq!(changed.node.unwrap().storage, Storage::Disk("/dev/sdc".into()));
    }

    #[test]
    fn a_purged_node_starts_over_with_a_new_secret() {
        let (saved, installed) = finished();
        let installed = Installed { agent_env: false, agent_path: None, ..installed };
        let saved = saved.without_purged_roles(&installed);
        let again = plan(Role::Both, &MachineArgs::default(), Some(&saved), &installed).unwrap();
        assert!(!again.complete && again.controller);
        assert_eq!(again.node.unwrap().secret, "later");
    }

    #[test]
    fn a_first_controller_without_data_does_not_create_a_second_cluster() {
        let (saved, installed) = finished();
        let installed = Installed { controller_data: false, ..installed };
        let error =
            plan(Role::Both, &MachineArgs::default(), Some(&saved), &installed).unwrap_err();
        assert!(error.to_string().contains("has lost its data"), "{error}");
    }

    #[test]
    fn a_plan_from_before_routed_mode_is_read() {
        let (saved, _) = finished();
        let mut json = serde_json::to_value(&saved).unwrap();
        let node = json["node"].as_object_mut().unwrap();
        node.retain(|key, _| key != "uplinks" && key != "failover_hook");
        assert_eq!(serde_json::from_value::<Plan>(json).unwrap(), saved);
    }

    #[test]
    fn ipv6_addresses_have_brackets_only_before_a_port() {
        let (plan, _) = finished();
        assert_eq!(plan.web_url(), "https://[fd00::1]:7443");
        assert!(plan.controller_env(1, &BTreeMap::new()).contains("_LISTEN=[fd00::1]:7400\n"));
        assert!(plan.agent_env(plan.node.as_ref().unwrap()).contains("_ADDRESS=fd00::1\n"));
    }
}
