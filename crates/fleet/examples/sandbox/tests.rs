//! A small sandbox, used as a billing system would. It needs the program `drover-controller`.

use serde_json::json;

use super::*;
use crate::rest::text;

#[tokio::test(flavor = "multi_thread")]
async fn a_billing_system_orders_and_manages_a_vps() {
    let args = Args { nodes: 2, vpses: 3, web_port: 0, api_port: 0 };
    let sandbox = Box::pin(Sandbox::start(&args)).await.unwrap();
    let (admin, billing, web) = (&sandbox.admin, &sandbox.billing, sandbox.controller.web);
    assert!(sandbox.instructions().contains(&format!("http://{web}/")));

    let order =
        json!({"tenant": "tenants/elm", "plan": "plans/small", "image": "images/debian-13"});
    let vps = text(&billing.run("domains:order", order).await.unwrap()["target"]);
    let domain = admin.get(&vps).await.unwrap();
    assert_eq!(domain["state"], "DOMAIN_STATE_RUNNING");
    assert!(text(&domain["addresses"][0]).starts_with("198.18."), "{domain}");

    let metrics = admin.get(&format!("{vps}/metrics")).await.unwrap();
    assert!(metrics["points"][0]["cpuPercent"].as_f64().unwrap() > 0.0);
    let refusal = admin.get(&format!("{vps}/guest")).await.unwrap_err().to_string();
    assert!(refusal.contains("is simulated and runs no guests"), "{refusal}");
    admin.run(&format!("{vps}:migrate"), json!({})).await.unwrap();
    assert_ne!(admin.get(&vps).await.unwrap()["node"], domain["node"]);
    billing.post(&format!("{vps}:suspend"), json!({"reason": "unpaid"})).await.unwrap();
    let stopped = async {
        while admin.get(&vps).await.unwrap()["state"] == "DOMAIN_STATE_RUNNING" {
            tokio::time::sleep(controller::POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(controller::WAIT_MAX, stopped).await.unwrap();

    let second = Args { web_port: web.port(), ..args };
    let error = Box::pin(Sandbox::start(&second)).await.err().unwrap().to_string();
    assert!(error.contains("in use") && error.contains("--web-port PORT"), "{error}");
    drop(sandbox);
    assert!(std::net::TcpStream::connect(web).is_err(), "the controller has survived");
}
