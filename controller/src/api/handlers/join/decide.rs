//! The transactions that create a reusable join token and register a new machine. No I/O.

use drover_identity::JoinToken;
use drover_proto::agent::v1::JoinRequest;
use drover_proto::v1::{CreateJoinTokenRequest, EventSeverity, PoolState};
use drover_types::{HostPort, NodeId, Reason};

use crate::api::errors::invalid;
use crate::api::handlers::identity::{TOKENS_MAX, precondition, put_as_caller, sweep};
use crate::api::validate;
use crate::model::{CLUSTER_KEY, MemberRecord};
use crate::mtls::{self, EnrolmentRecord};
use crate::raft::{MEMBERS_MAX, member_key};
use crate::store::{MemberId, MemberStatus, Txn, Versioned, View};
use crate::version::ClusterVersion;
use crate::workflows::{Context, Refusal, require_version};

/// How long a name stays reserved for an agent that has yet to enrol.
pub(super) const RESERVATION_MS: i64 = 15 * 60_000;
/// A shorter secret could be guessed.
const SECRET_BYTES_MIN: usize = 32;

/// A join request whose syntax is valid.
pub(super) struct NewMachine<'a> {
    secret: &'a str,
    node: Option<NodeId>,
    node_secret: &'a str,
    controller_address: Option<&'a str>,
}

impl<'a> NewMachine<'a> {
    pub(super) fn parse(request: &'a JoinRequest) -> Result<Self, Refusal> {
        let node = validate::maybe_node("node", &request.node)?;
        if node.is_some() && request.node_secret.len() < SECRET_BYTES_MIN {
            let accepted = format!("at least {SECRET_BYTES_MIN} random characters");
            return Err(invalid("node_secret", "(hidden)", &accepted));
        }
        let controller_address =
            Some(request.controller_address.as_str()).filter(|address| !address.is_empty());
        if let Some(address) = controller_address
            && !address.parse().is_ok_and(|address: HostPort| !address.is_wildcard())
        {
            return Err(invalid(
                "controller_address",
                address,
                "HOST:PORT, without a wildcard address",
            ));
        }
        Ok(Self {
            secret: &request.secret,
            node,
            node_secret: &request.node_secret,
            controller_address,
        })
    }
}

pub(super) fn refuse(reason: Reason, message: impl Into<String>) -> Refusal {
    precondition(CLUSTER_KEY.into(), reason, message)
}

pub(super) fn create_token(
    cx: &Context<'_>,
    view: &View,
    request: &CreateJoinTokenRequest,
    secret: &str,
    lifetime_ms: i64,
) -> Result<Txn, Refusal> {
    let mut txn = Txn::new();
    if request.revoke_others {
        // Not subject to the limit on tokens: a leaked token may have filled the table.
        let is_revoked = |token: &EnrolmentRecord| {
            token.node == JoinToken::ANY_NODE || token.from_reusable && token.used_by.is_empty()
        };
        for row in view.all::<EnrolmentRecord>().filter(|row| is_revoked(&row.value)) {
            txn = txn.delete::<EnrolmentRecord>(&row.value.hash);
        }
    } else {
        txn = sweep(cx, view, txn);
        if txn.is_empty() {
            check_token_count(view)?;
        }
    }
    let record = EnrolmentRecord {
        hash: JoinToken::hash(secret),
        node: JoinToken::ANY_NODE.to_owned(),
        expire_clock_ms: cx.clock_ms() + lifetime_ms,
        allow_controller: request.allow_controller,
        ..EnrolmentRecord::default()
    };
    let txn = put_as_caller(view, txn.term_is(cx.term), record)?;
    // An older leader does not know `ANY_NODE`.
    require_version(cx, ClusterVersion::ReusableJoinTokens, txn)
}

fn check_token_count(view: &View) -> Result<(), Refusal> {
    if view.count::<EnrolmentRecord>() >= TOKENS_MAX {
        let message = format!(
            "the limit of {TOKENS_MAX} join tokens is reached: tokens are removed a day after they expire"
        );
        return Err(refuse(Reason::JoinTokens, message));
    }
    Ok(())
}

/// Returns the row of a valid reusable token.
pub(super) fn authorize(
    cx: &Context<'_>,
    view: &View,
    secret: &str,
) -> Result<Versioned<EnrolmentRecord>, Refusal> {
    let row = view.get::<EnrolmentRecord>(&JoinToken::hash(secret));
    let (reason, problem) = match row.filter(|row| row.value.node == JoinToken::ANY_NODE) {
        Some(row) if cx.clock_ms() <= row.value.expire_clock_ms => return Ok(row),
        Some(_) => (Reason::JoinTokenExpired, "has expired"),
        None => (Reason::JoinTokenUnknown, "is unknown or was revoked"),
    };
    Err(refuse(
        reason,
        format!(
            "the join token {problem}: run vpsctl join-command on a controller to get a new one"
        ),
    ))
}

/// Reserves the node's name and the controller's member id, and returns that id.
pub(super) fn join(
    cx: &Context<'_>,
    view: &View,
    machine: &NewMachine<'_>,
    members: &[MemberStatus],
) -> Result<(Txn, Option<MemberId>), Refusal> {
    let token = authorize(cx, view, machine.secret)?;
    let mut txn = Txn::new().term_is(cx.term).unchanged(&token);
    if let Some(node) = &machine.node {
        txn = reserve_name(cx, view, node, machine.node_secret, &token.value, txn)?;
    }
    let Some(address) = machine.controller_address else { return Ok((txn, None)) };
    if !token.value.allow_controller {
        let message = "this join token can add only nodes: use --role node, or get a token for controllers \
                       with vpsctl join-command --role both";
        return Err(refuse(Reason::JoinTokenRole, message));
    }
    let (txn, id) = reserve_member(cx, address, members, txn)?;
    let message = format!(
        "controller {id} at {address} used a join token to get the CA key and the admin token"
    );
    let event =
        cx.event(EventSeverity::Info, CLUSTER_KEY.into(), Reason::ControllerJoined, message);
    Ok((txn.put(&event), Some(id)))
}

/// Creates the single-use token of a node whose name is not in use.
fn reserve_name(
    cx: &Context<'_>,
    view: &View,
    node: &NodeId,
    secret: &str,
    reusable: &EnrolmentRecord,
    txn: Txn,
) -> Result<Txn, Refusal> {
    let hash = JoinToken::hash(secret);
    let earlier = view.get::<EnrolmentRecord>(&hash);
    if earlier.as_ref().is_some_and(|row| row.value.node != node.as_str()) {
        return Err(invalid("node_secret", "(hidden)", "a secret that no other token has"));
    }
    let enrolled = mtls::machine(view, node.as_str());
    if earlier
        .as_ref()
        .zip(enrolled.as_ref())
        .is_some_and(|(token, key)| token.value.used_by == key.value.key)
    {
        // A repeated request, after the agent has enrolled.
        return Ok(txn);
    }
    if enrolled.is_some() || cx.world.nodes.contains_key(node) {
        let message = format!(
            "a node named {node} already exists: set --name, or remove the old node with vpsctl node \
             delete {node}. To give a reinstalled host its domains back, \
             use vpsctl node token {node} --replace"
        );
        return Err(precondition(node.name(), Reason::JoinConflict, message));
    }
    let reserves_name = |token: &EnrolmentRecord| {
        token.node == node.as_str()
            && token.hash != hash
            && token.used_by.is_empty()
            && cx.clock_ms() <= token.expire_clock_ms
    };
    if let Some(other) = view.all::<EnrolmentRecord>().find(|row| reserves_name(&row.value)) {
        let minutes = (other.value.expire_clock_ms - cx.clock_ms()) / 60_000 + 1;
        let message = format!(
            "the name {node} is reserved for another machine that is joining: set --name, or retry in {minutes} min"
        );
        return Err(precondition(node.name(), Reason::JoinConflict, message));
    }
    let txn = match &earlier {
        Some(row) => txn.unchanged(row),
        None => check_token_count(view).map(|()| txn.absent::<EnrolmentRecord>(&hash))?,
    };
    Ok(txn.put(&EnrolmentRecord {
        hash,
        node: node.as_str().to_owned(),
        expire_clock_ms: cx.clock_ms() + RESERVATION_MS,
        made_by: reusable.made_by.clone(),
        from_reusable: true,
        ..EnrolmentRecord::default()
    }))
}

/// Picks an id that was never used. A member at this address that has no data directory yet keeps
/// its id: its join was interrupted, or an administrator has run `vpsctl cluster member replace`.
fn reserve_member(
    cx: &Context<'_>,
    address: &str,
    members: &[MemberStatus],
    txn: Txn,
) -> Result<(Txn, MemberId), Refusal> {
    let rows = || cx.world.members.values().map(|row| &row.value);
    if let Some(row) =
        rows().find(|row| !row.removed && row.address == address && row.storage_id.is_empty())
    {
        return Ok((txn, row.id));
    }
    if let Some(MemberStatus { id, .. }) = members.iter().find(|member| member.address == address) {
        let message = format!(
            "controller {id} already has the address {address}. If it has lost its data, run vpsctl \
             cluster member replace {id} --detach, then join again"
        );
        return Err(refuse(Reason::JoinConflict, message));
    }
    if members.len() >= MEMBERS_MAX {
        let message = format!(
            "the cluster already has the maximum of {MEMBERS_MAX} controllers: use --role node"
        );
        return Err(refuse(Reason::Members, message));
    }
    let highest = rows().map(|row| row.id).chain(members.iter().map(|member| member.id)).max();
    let id = highest.unwrap_or_default().saturating_add(1);
    let record = MemberRecord { id, address: address.to_owned(), ..MemberRecord::default() };
    Ok((txn.absent::<MemberRecord>(member_key(id)).put(&record), id))
}

/// Why the node is not ready yet, if it is not.
pub(super) fn pending(cx: &Context<'_>, view: &View, node: &NodeId) -> Option<String> {
    if mtls::machine(view, node.as_str()).is_none() {
        return Some("the agent has no certificate".into());
    }
    let Some(report) =
        cx.observed.nodes.get(node).filter(|report| report.connected && report.reported)
    else {
        return Some("the agent is not connected".into());
    };
    let Some(pool) = report.pools.values().next() else {
        return Some("the agent has reported no pool".into());
    };
    let usable = matches!(pool.state(), PoolState::Ready | PoolState::Filling);
    (!usable).then(|| format!("pool {} is not ready: {}", pool.id, pool.state_reason))
}
