//! `vpsctl floating`.

use std::time::{Duration, SystemTime};

use drover_proto::v1::{
    CreateFloatingAddressRequest, DeleteFloatingAddressRequest, FloatingAddress,
    FloatingAddressState, GetFloatingAddressRequest, ListFloatingAddressesRequest,
    UpdateFloatingAddressRequest, floating_address_service_client::FloatingAddressServiceClient,
};
use prost_types::FieldMask;
use tokio::time::sleep;
use tonic::Status;

use super::{Context, all_pages, call, network, request_id};
use crate::{
    args::{CreateFloatingArgs, FloatingCommand},
    error::Error,
    out::{
        human::{short, time},
        json, pages,
    },
};

/// The wait without `--timeout`. A move takes longer only while the previous node is unreachable.
const MOVE_TIME_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `timeout` is the value of `--timeout`.
pub(super) async fn run(
    context: &Context,
    command: FloatingCommand,
    timeout: Option<Duration>,
) -> Result<(), Error> {
    let (address, detach) = match command {
        FloatingCommand::Create(args) => (create(context, args).await?, false),
        FloatingCommand::Assign { name, domain, wait } => {
            let wanted = FloatingAddress { name: name.floating, domain, ..Default::default() };
            (update(context, wanted, "domain").await?, wait.detach)
        }
        FloatingCommand::Unassign { name, wait } => {
            let wanted = FloatingAddress { name: name.floating, ..Default::default() };
            (update(context, wanted, "domain").await?, wait.detach)
        }
        FloatingCommand::ReverseDns { name, host_name: reverse_dns } => {
            let wanted = FloatingAddress { name: name.floating, reverse_dns, ..Default::default() };
            return show(context, &update(context, wanted, "reverse_dns").await?);
        }
        FloatingCommand::Set { name, delete_with_domain } => {
            let wanted =
                FloatingAddress { name: name.floating, delete_with_domain, ..Default::default() };
            return show(context, &update(context, wanted, "delete_with_domain").await?);
        }
        FloatingCommand::Get(name) => return show(context, &get(context, &name.floating).await?),
        FloatingCommand::List => {
            let all = all_pages!(
                context,
                FloatingAddressServiceClient::list_floating_addresses,
                ListFloatingAddressesRequest::default(),
                floating_addresses
            );
            let page = || pages::floating_addresses(&all, SystemTime::now());
            return context.answer(|| json::array(&all), page);
        }
        FloatingCommand::Delete(name) => {
            let request = DeleteFloatingAddressRequest {
                name: name.floating.clone(),
                etag: String::new(),
                request_id: request_id(),
            };
            call!(context, FloatingAddressServiceClient::delete_floating_address, request)?;
            return context.gone(&name.floating, &format!("{} is deleted", short(&name.floating)));
        }
    };
    let address = if detach { address } else { Box::pin(moved(context, address, timeout)).await? };
    context.answer(|| json::object(&address), || pages::floating_holder(&address))
}

fn show(context: &Context, address: &FloatingAddress) -> Result<(), Error> {
    context.answer(|| json::object(address), || pages::floating_address(address, SystemTime::now()))
}

async fn get(context: &Context, name: &str) -> Result<FloatingAddress, Error> {
    let request = GetFloatingAddressRequest { name: name.to_owned() };
    call!(context, FloatingAddressServiceClient::get_floating_address, request)
}

async fn create(context: &Context, args: CreateFloatingArgs) -> Result<FloatingAddress, Error> {
    network::require_cloud(context, args.primary).await?;
    let address = FloatingAddress {
        name: args.name.floating,
        network: args.network.unwrap_or_default(),
        primary: args.primary,
        delete_with_domain: args.delete_with_domain,
        address: args.address.unwrap_or_default(),
        ipv6: args.ipv6,
        tenant: args.tenant.unwrap_or_default(),
        domain: args.domain.unwrap_or_default(),
        ..FloatingAddress::default()
    };
    let request = CreateFloatingAddressRequest {
        floating_address: Some(address),
        location: args.location.unwrap_or_default(),
        request_id: request_id(),
        ..Default::default()
    };
    call!(context, FloatingAddressServiceClient::create_floating_address, request)
}

async fn update(
    context: &Context,
    wanted: FloatingAddress,
    field: &str,
) -> Result<FloatingAddress, Error> {
    let request = UpdateFloatingAddressRequest {
        floating_address: Some(wanted),
        update_mask: Some(FieldMask { paths: vec![field.to_owned()] }),
        etag: String::new(),
        request_id: request_id(),
    };
    call!(context, FloatingAddressServiceClient::update_floating_address, request)
}

/// Waits until the address has stopped moving. The move continues after a timeout.
async fn moved(
    context: &Context,
    mut address: FloatingAddress,
    timeout: Option<Duration>,
) -> Result<FloatingAddress, Error> {
    let (name, domain) = (address.name.clone(), address.domain.clone());
    let id = short(&name);
    let poll = async {
        let mut shown = String::new();
        while address.state() == FloatingAddressState::Moving && address.domain == domain {
            if address.state_reason != shown {
                shown.clone_from(&address.state_reason);
                eprintln!("{id}: {shown}");
            }
            sleep(POLL_INTERVAL).await;
            let request = GetFloatingAddressRequest { name: name.clone() };
            address = call!(
                context,
                call_again,
                FloatingAddressServiceClient::get_floating_address,
                request
            )?;
        }
        Ok::<_, Error>(())
    };
    let late = |limit| {
        Error::from(Status::deadline_exceeded(format!(
            "timeout: {id} is still moving after {}; follow it with vpsctl floating get {id} --watch",
            time(limit)
        )))
    };
    // The deadline comes first, because it also fails a call in progress, with a different error.
    tokio::select! {
        biased;
        limit = context.cluster.deadline_passed() => return Err(late(limit)),
        () = sleep(MOVE_TIME_MAX), if timeout.is_none() => return Err(late(MOVE_TIME_MAX)),
        ended = poll => ended?,
    }
    if address.domain != domain {
        let now = pages::floating_holder(&address);
        return Err(Error::Conflict(format!("another request took over: {}", now.trim_end())));
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{
        DeleteFloatingAddressResponse, ListFloatingAddressesResponse,
        floating_address_service_server::{FloatingAddressService, FloatingAddressServiceServer},
    };
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response, transport::Server};

    use super::*;
    use crate::{client::Cluster, error::Exit, login::Credentials};

    type Reply<T> = Result<Response<T>, Status>;

    /// A controller that always reports this floating address.
    struct Fixed(FloatingAddress);

    #[tonic::async_trait]
    impl FloatingAddressService for Fixed {
        async fn get_floating_address(
            &self,
            _: Request<GetFloatingAddressRequest>,
        ) -> Reply<FloatingAddress> {
            Ok(Response::new(self.0.clone()))
        }

        async fn create_floating_address(
            &self,
            _: Request<CreateFloatingAddressRequest>,
        ) -> Reply<FloatingAddress> {
            Err(Status::unimplemented(""))
        }

        async fn list_floating_addresses(
            &self,
            _: Request<ListFloatingAddressesRequest>,
        ) -> Reply<ListFloatingAddressesResponse> {
            Err(Status::unimplemented(""))
        }

        async fn update_floating_address(
            &self,
            _: Request<UpdateFloatingAddressRequest>,
        ) -> Reply<FloatingAddress> {
            Err(Status::unimplemented(""))
        }

        async fn delete_floating_address(
            &self,
            _: Request<DeleteFloatingAddressRequest>,
        ) -> Reply<DeleteFloatingAddressResponse> {
            Err(Status::unimplemented(""))
        }
    }

    fn address(state: FloatingAddressState, domain: &str) -> FloatingAddress {
        FloatingAddress {
            name: "floatingAddresses/www".to_owned(),
            domain: format!("domains/{domain}"),
            state: state.into(),
            ..FloatingAddress::default()
        }
    }

    /// Waits for a move to web1, while the controller reports `later`.
    async fn wait(
        later: FloatingAddress,
        timeout: Option<Duration>,
    ) -> Result<FloatingAddress, Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let servers = [listener.local_addr().unwrap().to_string()];
        let server = Server::builder().add_service(FloatingAddressServiceServer::new(Fixed(later)));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let cluster = Cluster::new(&servers, timeout, Credentials::new(None)?, None)?;
        let moving = address(FloatingAddressState::Moving, "web1");
        Box::pin(moved(&Context { cluster, json: false }, moving, timeout)).await
    }

    #[tokio::test]
    async fn a_wait_ends_with_the_move_a_competing_move_or_the_timeout() {
        use FloatingAddressState::{Assigned, Moving};
        assert_eq!(wait(address(Assigned, "web1"), None).await.unwrap().state(), Assigned);
        let error = wait(address(Assigned, "web2"), None).await.unwrap_err();
        assert_eq!(error.exit(), Exit::Conflict, "{error}");
        let timeout = Some(Duration::from_millis(500));
        let error = wait(address(Moving, "web1"), timeout).await.unwrap_err();
        assert_eq!(error.exit(), Exit::Timeout, "{error}");
    }
}
