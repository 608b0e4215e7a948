//! `vpsctl location` and `vpsctl stock`.

use drover_proto::v1::{
    AddOns, CreateLocationRequest, DeleteLocationRequest, ListLocationsRequest, ListStockRequest,
    Location, UpdateLocationRequest, location_service_client::LocationServiceClient,
};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::{Context, call, network::is_implemented, request_id};
use crate::{
    args::{LocationCommand, StockArgs},
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: LocationCommand) -> Result<(), Error> {
    let request_id = request_id();
    let location = match command {
        LocationCommand::Create(args) => {
            let location = Some(Location {
                name: args.name.location,
                display_name: args.display_name.unwrap_or_default(),
                network: args.network.unwrap_or_default(),
                ..Location::default()
            });
            let request = CreateLocationRequest { location, request_id };
            call!(context, LocationServiceClient::create_location, request)?
        }
        LocationCommand::Set(args) => {
            if args.display_name.is_none() && args.network.is_none() {
                return Err(Error::Usage(
                    "nothing to change: specify --display-name or --network".into(),
                ));
            }
            let name = args.name.location;
            let Some(mut stored) = list(context).await?.into_iter().find(|one| one.name == name)
            else {
                let details = ErrorDetails::with_resource_info("drover.v1.Location", &name, "", "");
                let status = Status::with_error_details(
                    Code::NotFound,
                    format!("{name} does not exist"),
                    details,
                );
                return Err(Error::Refused(Box::new(status)));
            };
            stored.display_name = args.display_name.unwrap_or(stored.display_name);
            stored.network = args.network.unwrap_or(stored.network);
            let request = UpdateLocationRequest {
                etag: stored.etag.clone(),
                location: Some(stored),
                request_id,
            };
            call!(context, LocationServiceClient::update_location, request)?
        }
        LocationCommand::List => {
            let all = list(context).await?;
            return context.answer(|| json::array(&all), || pages::locations(&all));
        }
        LocationCommand::Delete(name) => {
            let name = name.location;
            let request =
                DeleteLocationRequest { name: name.clone(), etag: String::new(), request_id };
            call!(context, LocationServiceClient::delete_location, request)?;
            return context.gone(&name, &format!("{} is deleted", short(&name)));
        }
    };
    if location.node_count == 0 {
        let id = short(&location.name);
        eprintln!("hint: add nodes with vpsctl node set NODE --label location={id}");
    }
    let page = || pages::locations(std::slice::from_ref(&location));
    context.answer(|| json::object(&location), page)
}

async fn list(context: &Context) -> Result<Vec<Location>, Error> {
    Ok(call!(context, LocationServiceClient::list_locations, ListLocationsRequest {})?.locations)
}

pub(super) async fn stock(context: &Context, args: StockArgs) -> Result<(), Error> {
    let request = ListStockRequest {
        plan: args.plan.unwrap_or_default(),
        location: args.location.unwrap_or_default(),
        network: args.network.unwrap_or_default(),
        add_ons: args.add_ons.applied_to(AddOns::default()),
    };
    let all = call!(context, LocationServiceClient::list_stock, request)?.stock;
    context.answer(|| json::array(&all), || pages::stock(&all))
}

/// Fails if the controllers predate locations, add-ons and the limits of plans, and would ignore them.
pub(super) async fn require_support(context: &Context, is_used: bool) -> Result<(), Error> {
    if is_used { is_implemented(list(context).await) } else { Ok(()) }
}
