//! Command dispatch, and helpers shared by the command modules.

mod abuse;
mod access;
mod account;
mod backup;
mod catalog;
mod cdrom;
mod cluster;
mod console;
mod doctor;
mod domain;
mod domain_list;
mod events;
mod files;
mod firewall;
mod floating;
mod hardware;
pub(crate) mod identity;
mod image;
mod import;
mod import_domain;
mod import_xl;
mod inspect;
mod lifecycle;
mod location;
mod maintenance;
mod member;
pub(crate) mod network;
mod new_file;
mod node;
mod operation;
mod plan;
mod port_forward;
pub(crate) mod prompt;
mod provider_rules;
mod screen;
mod self_service;
mod settings;
mod sign_in;
mod snapshot;
mod ssh_key;
mod statement;
mod storage;
mod support_bundle;
mod target_backup;
mod tenant;
mod top;
mod upgrade_vmms;
mod usage;
mod verify;
mod vps;
mod webhook;

use crate::{
    args::{BackupCommand, Cli, ClusterCommand, Command, Output},
    client::Cluster,
    error::Error,
    login,
    out::{print, print_data},
    setup,
};

/// The API client and output mode shared by all commands.
pub(crate) struct Context {
    pub(crate) cluster: Cluster,
    pub(crate) json: bool,
}

impl Context {
    /// Prints the result as JSON or text, computing only the selected form.
    pub(crate) fn answer(
        &self,
        json: impl FnOnce() -> Result<String, Error>,
        page: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        if self.json { print_data(&json()?) } else { print(&page()) }
    }

    /// Reports a deletion: the name as JSON, or a sentence.
    fn gone(&self, name: &str, sentence: &str) -> Result<(), Error> {
        let json = || Ok(format!("{}\n", serde_json::json!({ "name": name })));
        self.answer(json, || format!("{sentence}\n"))
    }
}

/// Gets all pages of a list.
macro_rules! all_pages {
    ($context:expr, $client:ident :: $method:ident, $request:expr, $items:ident) => {{
        let (mut items, mut request) = (Vec::new(), $request);
        request.page_size = $crate::commands::PAGE_SIZE;
        loop {
            let page = $crate::commands::call!($context, $client::$method, request.clone())?;
            items.extend(page.$items);
            if page.next_page_token.is_empty() {
                break items;
            }
            request.page_token = page.next_page_token;
        }
    }};
}
pub(crate) use all_pages;

/// Makes one API call through `Cluster::call`, or through the given `Cluster` method.
macro_rules! call {
    ($context:expr, $client:ident :: $method:ident, $request:expr) => {
        $crate::commands::call!($context, call, $client::$method, $request)
    };
    ($context:expr, $call:ident, $client:ident :: $method:ident, $request:expr) => {{
        let request = $request;
        $context
            .cluster
            .$call(|rpc| {
                let request = request.clone();
                async move {
                    let client = $client::new(rpc);
                    client
                        .max_decoding_message_size($crate::client::MESSAGE_BYTES_MAX)
                        .$method(request)
                        .await
                }
            })
            .await
    }};
}
pub(crate) use call;

pub(crate) const PAGE_SIZE: u32 = 100;

/// A new idempotency key. Retries of a request must reuse it.
pub(crate) fn request_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Runs the command.
pub(crate) async fn run(cli: Cli) -> Result<(), Error> {
    let (kept_as, json) = (login::context(cli.global.context), cli.global.output != Output::Table);
    // These commands need no controller, so they must work even if the saved login is broken.
    let without_cluster = || {
        let cluster = Cluster::new(&[], cli.global.timeout, login::Credentials::new(None)?, None)?;
        Ok::<_, Error>(Context { cluster, json })
    };
    match &cli.command {
        Command::Setup(args) => {
            return Box::pin(setup::setup(args, &kept_as, json, cli.global.timeout)).await;
        }
        Command::Join(args) => {
            return Box::pin(setup::join(args, &kept_as, json, cli.global.timeout)).await;
        }
        Command::Logout => return access::logout(&kept_as),
        Command::Context(command) => return access::context(command, &kept_as, json),
        // `cluster init` creates files that the environment may already refer to.
        Command::Cluster(ClusterCommand::Init(args)) => {
            return identity::init(&without_cluster()?, args);
        }
        Command::Backup(BackupCommand::Key(command)) => {
            return target_backup::key::run(&without_cluster()?, command);
        }
        Command::Backup(BackupCommand::Offline(command)) => {
            return Box::pin(target_backup::offline::run(&without_cluster()?, command)).await;
        }
        _ => {}
    }
    let (servers, credentials, kept_ca) = match &cli.command {
        // Logging in must work even if the saved login is broken.
        Command::Login(_) => login::servers_to_log_in(&kept_as, &cli.global.server)?,
        _ => login::find(&kept_as, &cli.global.server)?,
    };
    let ca = identity::root_certificate(cli.global.ca.as_deref())?.or(kept_ca);
    let trust = ca.as_deref().map(identity::trust).transpose()?;
    let mut cluster = Cluster::new(&servers, cli.global.timeout, credentials, trust.as_ref())?;
    if cli.global.allow_plaintext {
        cluster.allow_plaintext();
    }
    let context = Context { cluster, json };
    match Box::pin(account::display_names::resolve(&context, cli.command)).await? {
        Command::Node(command) => node::run(&context, command).await,
        Command::Domain(command) => Box::pin(domain::run(&context, command)).await,
        Command::Image(command) => image::run(&context, command).await,
        Command::Volume(command) => storage::volume(&context, command).await,
        Command::Snapshot(command) => snapshot::run(&context, command).await,
        Command::Backup(command) => backup::run(&context, command).await,
        Command::Pool(command) => storage::pool(&context, command).await,
        Command::Network(command) => network::run(&context, command).await,
        Command::Floating(command) => floating::run(&context, command, cli.global.timeout).await,
        Command::PortForward(command) => port_forward::run(&context, command).await,
        Command::Firewall(command) => firewall::run(&context, command).await,
        Command::Operation(command) => operation::run(&context, command).await,
        Command::Cluster(command) => cluster::run(&context, command).await,
        Command::Events(args) => events::run(&context, &args).await,
        Command::Login(args) => access::login(&context, &args, &kept_as, ca).await,
        Command::Whoami => access::whoami(&context).await,
        Command::Token(command) => access::token(&context, command).await,
        Command::Oidc(command) => sign_in::run(&context, command).await,
        Command::SshKey(command) => ssh_key::run(&context, command).await,
        Command::Settings(command) => settings::run(&context, command).await,
        Command::Audit(args) => access::audit(&context, &args).await,
        Command::Tenant(command) => tenant::run(&context, command).await,
        Command::Plan(command) => plan::run(&context, command).await,
        Command::Location(command) => location::run(&context, command).await,
        Command::Stock(args) => location::stock(&context, args).await,
        Command::Vps(command) => vps::run(&context, command).await,
        Command::Resource(args) => account::resource::run(&context, args).await,
        Command::PlacementGroup(args) => account::placement_group::run(&context, args).await,
        Command::Price(command) => statement::price(&context, command).await,
        Command::Statement(command) => statement::run(&context, command).await,
        Command::Usage(command) => usage::run(&context, command).await,
        Command::Abuse(command) => abuse::run(&context, command).await,
        Command::Webhook(command) => webhook::run(&context, command).await,
        Command::Top { node, limit } => top::run(&context, node, limit).await,
        Command::Doctor { node, all } => doctor::run(&context, node, all).await,
        Command::SupportBundle { file } => support_bundle::run(&context, &file).await,
        Command::PrintJoin(args) => setup::join_command(&context, &args).await,
        Command::Setup(_)
        | Command::Join(_)
        | Command::Logout
        | Command::Context(_)
        | Command::Man { .. }
        | Command::Completions { .. } => Ok(()),
    }
}
