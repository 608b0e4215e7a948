//! Adds and removes the port forwards of a domain in a NAT network.

use drover_proto::v1::{
    NatRange, PortForward, UpdatePortForwardsRequest, UpdatePortForwardsResponse,
};
use drover_types::{DomainId, FieldError};

use crate::model::nat::{self, PORT_MAX};
use crate::store::Txn;
use crate::workflows::base::checks::known_domain;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Applies all of the request's changes, or none.
pub(crate) fn update(
    cx: &Context<'_>,
    id: &DomainId,
    request: &UpdatePortForwardsRequest,
) -> Result<(Txn, UpdatePortForwardsResponse), Refusal> {
    let row = known_domain(cx, id)?;
    let mut domain = row.value.clone();
    let spec = domain.spec.get_or_insert_default();
    let range = nat::range_of(spec)
        .ok_or_else(|| FieldError::new("name", id.name(), "a domain in a NAT network"))?;
    let (mut all, default) = (nat::own_forwards(spec), nat::default_forward(spec, range));
    for (index, old) in request.remove.iter().enumerate() {
        if all.extract_if(.., |own| key(own) == key(old)).count() == 0 {
            let field = format!("remove[{index}].public_port");
            let expected = "the public port of a forward that was added for this protocol";
            return Err(FieldError::new(field, old.public_port, expected).into());
        }
    }
    let kept = all.len();
    for (index, new) in request.add.iter().enumerate() {
        check_port(&format!("add[{index}].guest_port"), new.guest_port)?;
        let public_port = free_port(range, &all, new).ok_or_else(|| {
            let NatRange { first_port, last_port, .. } = range;
            let expected =
                format!("a port from {first_port} to {last_port} that has no forward yet");
            FieldError::new(format!("add[{index}].public_port"), new.public_port, expected)
        })?;
        let has_default = all.iter().chain([new]).all(|own| key(own) != key(&default));
        let mut others = all.iter().chain(has_default.then_some(&default));
        let most = nat::forwards_max(range);
        if others.clone().count() >= most {
            let message = format!("{} can have {most} port forwards: remove one first", id.name());
            return Err(Refusal::Quota { subject: id.name(), message });
        }
        if let Some(own) = others.find(|own| (own.guest_port, own.udp) == (new.guest_port, new.udp))
        {
            let expected =
                format!("a port without a forward: {} leads to this one", own.public_port);
            return Err(FieldError::new(
                format!("add[{index}].guest_port"),
                new.guest_port,
                expected,
            )
            .into());
        }
        all.push(PortForward { public_port, ..*new });
    }
    let added = all[kept..].to_vec();
    spec.port_forwards.clone_from(&all);
    spec.port_forwards = nat::own_forwards(spec);
    if let Some(lost) = all.iter().find(|own| **own != default && !spec.port_forwards.contains(own))
    {
        let expected = format!(
            "a list that also has {}, because the default forward would replace that one",
            lost.public_port
        );
        return Err(FieldError::new("remove", default.public_port, expected).into());
    }
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&domain);
    Ok((txn, UpdatePortForwardsResponse { added }))
}

/// The requested port if it is free. Without a request, the guest's own port if the range has it, or
/// else the lowest after that of SSH.
fn free_port(range: &NatRange, existing: &[PortForward], new: &PortForward) -> Option<u32> {
    let is_free = |port: &u32| existing.iter().all(|own| key(own) != (*port, new.udp));
    match new.public_port {
        0 => {
            let others = nat::ports(range).skip(1);
            let same = others.clone().filter(|port| *port == new.guest_port);
            same.chain(others).find(is_free)
        }
        port => Some(port).filter(|port| nat::ports(range).contains(port) && is_free(port)),
    }
}

fn key(forward: &PortForward) -> (u32, bool) {
    (forward.public_port, forward.udp)
}

pub(crate) fn check_port(field: &str, port: u32) -> Result<(), Refusal> {
    match port {
        1..=PORT_MAX => Ok(()),
        _ => Err(FieldError::new(field, port, format!("a port from 1 to {PORT_MAX}")).into()),
    }
}
