//! Ordering in the web UI, in Chromium. The steps are in `console/test/ordering.js`.

use tokio::process::Command;

use super::shop;
use crate::service::Controllers;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn a_customer_orders_in_the_browser() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let screenshots = concat!(env!("CARGO_TARGET_TMPDIR"), "/ordering-ui");
    std::fs::create_dir_all(screenshots).unwrap();
    // Each step of the script has its own deadline.
    let status = Command::new("node")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../console/test/ordering.js"))
        .env("DROVER_URL", format!("http://{}", admin.address))
        .env("DROVER_TOKEN", &admin.token)
        .current_dir(screenshots)
        .status();
    assert!(status.await.unwrap().success(), "the screenshots are in {screenshots}");
}
