//! Fills the cluster through its public API: a network, images, plans, tenants and orders.

use drover_proto::v1::image_service_client::ImageServiceClient;
use drover_proto::v1::import_image_request::Message;
use drover_proto::v1::{ImageDetails, ImageVisibility, ImportImageRequest, ImportImageSpec};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::Result;
use crate::controller::{Controller, POLL_INTERVAL, WAIT_MAX};
use crate::rest::{Rest, text};

/// The id, title and family of each image.
const IMAGES: [(&str, &str, &str); 2] =
    [("debian-13", "Debian 13", "debian"), ("ubuntu-24-04", "Ubuntu 24.04", "ubuntu")];
/// The id, vCPUs, and hourly and monthly price of each plan. The other sizes follow the vCPUs.
const PLANS: [(&str, u64, &str, &str); 3] =
    [("small", 1, "0.006", "4.00"), ("medium", 2, "0.012", "8.00"), ("large", 4, "0.024", "16.00")];
/// The plans of consecutive orders, as indexes into `PLANS`.
const PLAN_MIX: [usize; 7] = [0, 0, 1, 0, 2, 0, 1];
const TENANTS: [&str; 9] =
    ["Alder", "Birch", "Cedar", "Elm", "Hazel", "Larch", "Maple", "Rowan", "Willow"];
const ORDERS_AT_ONCE: usize = 32;

/// Creates all that an order needs. Returns a client with a billing system's token.
pub(crate) async fn open(controller: &Controller, admin: &Rest, nodes: u32) -> Result<Rest> {
    let deadline = Instant::now() + WAIT_MAX;
    while admin.get("pools").await?["pools"].as_array().map_or(0, Vec::len) < nodes as usize {
        if Instant::now() > deadline {
            return Err("the simulated nodes have not reported their pools".into());
        }
        sleep(POLL_INTERVAL).await;
    }
    for image in IMAGES {
        timeout(WAIT_MAX, Box::pin(import(controller, image))).await??;
    }
    // This range is reserved for benchmarks (RFC 2544), so no address belongs to a real host.
    let network =
        json!({"name": "networks/public", "subnet": "198.18.0.0/18", "gateway": "198.18.0.1"});
    admin.post("networks", json!({"network": network})).await?;
    for (id, vcpus, hourly, monthly) in PLANS {
        let plan = json!({
            "name": format!("plans/{id}"),
            "vcpus": vcpus,
            "memoryBytes": (2 * vcpus) << 30,
            "diskBytes": (25 * vcpus) << 30,
            "trafficBytes": vcpus << 40,
            "network": "networks/public",
            "snapshots": 2,
            "orderable": true,
            "price": {"hourly": hourly, "monthly": monthly},
        });
        admin.post("plans", json!({"plan": plan})).await?;
    }
    for name in TENANTS {
        let tenant =
            json!({"name": tenant(name), "displayName": format!("{name} Ltd"), "ordering": true});
        admin.post("tenants", json!({"tenant": tenant})).await?;
    }
    let token = json!({"name": "tokens/billing", "role": "ROLE_BILLING"});
    let created = admin.post("tokens", json!({"token": token})).await?;
    Ok(Rest::new(controller.web, text(&created["secret"])))
}

fn tenant(name: &str) -> String {
    format!("tenants/{}", name.to_lowercase())
}

async fn import(controller: &Controller, (id, title, family): (&str, &str, &str)) -> Result<()> {
    let spec = ImportImageSpec {
        name: format!("images/{id}"),
        // A simulated node downloads nothing.
        url: format!("https://images.invalid/{id}.qcow2"),
        visibility: ImageVisibility::Public.into(),
        details: Some(ImageDetails {
            title: title.into(),
            os_family: family.into(),
            default_user: family.into(),
            ..Default::default()
        }),
        ..ImportImageSpec::default()
    };
    let request = stream::iter([ImportImageRequest { message: Some(Message::Spec(spec)) }]);
    let mut images = ImageServiceClient::new(controller.channel().await?);
    let mut progress = images.import_image(request).await?.into_inner();
    while progress.message().await?.is_some() {}
    Ok(())
}

/// Orders VPSes, and returns their names once they run.
pub(crate) async fn order(admin: &Rest, count: u32) -> Result<Vec<String>> {
    let order = |number: usize| async move {
        let name = format!("domains/vps-{:03}", number + 1);
        let order = json!({
            "name": name,
            "tenant": tenant(TENANTS[number % TENANTS.len()]),
            "plan": format!("plans/{}", PLANS[PLAN_MIX[number % PLAN_MIX.len()]].0),
            "image": format!("images/{}", IMAGES[number % IMAGES.len()].0),
        });
        admin.run("domains:order", order).await.map(|_| name)
    };
    stream::iter(0..count as usize).map(order).buffered(ORDERS_AT_ONCE).try_collect().await
}
