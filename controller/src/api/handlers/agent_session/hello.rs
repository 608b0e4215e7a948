//! Validates an agent's first message before any state is changed.

use drover_identity::{Machine, Peer};
use drover_proto::agent::v1::Hello;
use tonic::Status;

use crate::api::errors::invalid;
use crate::model::machines;
use crate::store::View;
use crate::workflows::Refusal;
use drover_types::{HostPort, NodeId, Reason, is_request_id};

/// Checks what can be checked without the store.
///
/// # Errors
/// Names the field and what is accepted.
pub(super) fn check(hello: &Hello, cluster_id: &str) -> Result<NodeId, Status> {
    if hello.cluster_id != cluster_id {
        return Err(Refusal::precondition(
            "cluster".into(),
            Reason::ClusterIdMismatch,
            format!(
                "cluster_id: {:?} is not accepted: this is cluster {cluster_id:?}. Start \
                 drover-agent with --cluster-id {cluster_id}, or point it at its own controllers",
                hello.cluster_id
            ),
        )
        .into());
    }
    let node = NodeId::from_name(&hello.node)
        .map_err(|rejection| Status::from(Refusal::from(rejection.at("node"))))?;
    if !is_request_id(&hello.node_uid) {
        return Err(invalid(
            "node_uid",
            &hello.node_uid,
            "a UUID that is stored on the node's disk",
        )
        .into());
    }
    if hello.boot_id.is_empty() {
        let expected = "the content of /proc/sys/kernel/random/boot_id";
        return Err(invalid("boot_id", "", expected).into());
    }
    if hello.address.parse::<HostPort>().is_err() {
        let expected = "the HOST:PORT of the agent's AgentService";
        return Err(invalid("address", &hello.address, expected).into());
    }
    let capacity = hello.capacity.unwrap_or_default();
    if capacity.vcpus == 0 || capacity.memory_bytes == 0 {
        let given = format!("{} vCPUs, {} bytes", capacity.vcpus, capacity.memory_bytes);
        return Err(invalid("capacity", &given, "at least one vCPU and some memory").into());
    }
    Ok(node)
}

/// Checks the claimed node against the agent's certificate. An enrolled node must present its
/// certificate, or any client could impersonate it.
///
/// # Errors
/// PERMISSION_DENIED, with what to do.
pub(super) fn check_peer(
    node: &NodeId,
    node_uid: &str,
    peer: &Peer,
    view: &View,
) -> Result<(), Status> {
    match peer.machine() {
        Some(Machine::Node { node: named, uid }) if named != node.as_str() || uid != node_uid => {
            Err(Status::permission_denied(format!(
                "node: the agent's certificate identifies node {named} ({uid}), but it claims to \
                 be {node} ({node_uid})"
            )))
        }
        Some(_) => Ok(()),
        None if machines(view, node.as_str()).is_empty() => Ok(()),
        None => Err(Status::permission_denied(format!(
            "{} has joined with a certificate and must present it: start drover-agent with its \
             original state directory, or rejoin with: vpsctl node token {node}",
            node.name()
        ))),
    }
}
