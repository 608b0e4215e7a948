//! The web UI in Chromium. The scripts are in `console/test`.

use drover_e2e::Result;
use drover_e2e::ceph::Ceph;
use drover_e2e::guests::Guest;
use drover_e2e::image::GuestImage;
use drover_e2e::vps::{self, Vps};

use crate::client_script::run_script;
use crate::scenario::{Scenario, scenario};
use crate::world::World;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(staff_operate_a_cluster).long(),
    scenario!(from_an_empty_cluster_to_self_service).long().needs_new_lab(),
];

fn staff_operate_a_cluster(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let guests = [
        ("blog", "host1"),
        ("mail", "host1"),
        ("wiki", "host1"),
        ("forum", "host1"),
        ("chat", "host2"),
    ];
    for ((name, host), number) in guests.into_iter().zip(11..) {
        let guest = Guest { dirty_interval_ms: 5000, ..Guest::new(name, number) };
        world.succeeds(&guest.create(&world.vpsctl(), Some(host))?)?;
    }
    let mut with_screen = Vps::new(&world.cluster, "desktop");
    with_screen.flags = ["--firmware", "uefi", "--node", "host3"].map(str::to_owned).to_vec();
    world.succeeds(&with_screen.create_stopped(&world.vpsctl())?)?;
    run_script(world, &["node"], "console/test/story.js", &[])
}

/// Provides only what exists outside Drover: a cloud image in a file, and an S3 bucket.
fn from_an_empty_cluster_to_self_service(world: &mut World) -> Result<()> {
    let bucket = Ceph::start(world.lab())?.create_bucket("self-service")?;
    let image = GuestImage::ensure()?.qcow2().display().to_string();
    let variables = [("IMAGE_FILE", image), ("BUCKET_FLAGS", bucket.join("\n"))];
    run_script(world, &["node"], "console/test/self-service.js", &variables)
}
