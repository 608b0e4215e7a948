//! A tenant's captured images, attached volumes and optional backups.

use super::ordering::{prints, shell, shop};

#[test]
fn requests_of_several_steps_are_one_command() {
    let (cluster, token) = shop();
    let acme = shell(&cluster, &token);
    acme("vps order web1 --plan small --image debian").says(0, "");
    prints(acme("image capture acme--gold-1-0 --domain web1"), "captured an image of");
    prints(acme("image show acme--gold-1-0"), "source        web1\n");
    acme("vps order web2 --plan small --image acme--gold-1.0").says(0, "");

    acme("domain stop web2 --force").says(0, "");
    acme("volume create data --size 1GiB --attach").says(2, "--for");
    acme("volume create data --size 1GiB --for web2 --attach").says(0, "");
    prints(acme("volume list --domain web2"), "acme--data");
    cluster.ok("plan set large --orderable true");
    acme("vps change-plan web2 large --start").says(0, "");
    assert_eq!(acme("domain show web2 -o json").json()["state"], "running");
}

#[test]
fn a_tenant_switches_optional_backups() {
    let (cluster, token) = shop();
    let (acme, home) = (shell(&cluster, &token), tempfile::tempdir().unwrap());
    let dir = home.path().display();
    std::fs::create_dir(format!("{dir}/nas")).unwrap();
    cluster.ok(&format!("backup key create {dir}/key"));
    cluster.ok(&format!("backup target create nas --key-file {dir}/key --directory {dir}/nas"));
    cluster.line("plan set small --backup-price monthly=1").says(2, "has no target and interval");
    cluster.ok("plan set small --backup target=nas,every=1d --backup-price monthly=1");
    prints(acme("plan show small"), "backup price  1.00 EUR/month");
    acme("vps order web1 --plan small --image debian").says(0, "");
    prints(acme("backup schedule web1 on"), "are on");
    prints(acme("domain show web1"), "paid backups  on");
    prints(acme("backup schedule web1 off"), "are off");
    assert!(!cluster.ok("plan set small --backup-price none").contains("backup price"));
}
