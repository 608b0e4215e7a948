//! `vpsctl port-forward`.

use drover_proto::v1::{
    PortForward, UpdatePortForwardsRequest, network_service_client::NetworkServiceClient,
};

use super::{Context, call, domain, request_id};
use crate::{
    args::PortForwardCommand,
    error::Error,
    out::{human::short, json, pages},
};

/// Makes the command's change, if it has one, and lists the forwards.
pub(super) async fn run(context: &Context, command: PortForwardCommand) -> Result<(), Error> {
    let (mut add, mut remove) = (Vec::new(), Vec::new());
    let name = match command {
        PortForwardCommand::Add { name, guest, public_port } => {
            let public_port = public_port.unwrap_or_default();
            add.push(PortForward { public_port, guest_port: guest.number, udp: guest.udp });
            name.domain
        }
        PortForwardCommand::Remove { name, public } => {
            remove.push(PortForward { public_port: public.number, guest_port: 0, udp: public.udp });
            name.domain
        }
        PortForwardCommand::List(name) => name.domain,
    };
    if !(add.is_empty() && remove.is_empty()) {
        let request =
            UpdatePortForwardsRequest { name: name.clone(), request_id: request_id(), remove, add };
        call!(context, NetworkServiceClient::update_port_forwards, request)?;
    }
    let domain = domain::get(context, &name).await?;
    let Some(range) = &domain.nat else {
        let id = short(&name);
        return Err(Error::Usage(format!("{id} is in no NAT network, and needs no port forwards")));
    };
    let forwards = &domain.port_forwards;
    context.answer(|| json::array(forwards), || pages::nat::forwards(range, forwards))
}
