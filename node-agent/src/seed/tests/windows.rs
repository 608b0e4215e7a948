//! Runs cloudbase-init on the seed, with the settings from the manual. `first_boot.py` reports
//! the calls that it makes to Windows.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::*;

fn windows(user_data: &str, interfaces: Vec<Interface>) -> Seed {
    Seed { system: GuestSystem::Windows, user_data: user_data.into(), interfaces, ..seed() }
}

/// A routed network, with two addresses of each IP version.
fn routed() -> Vec<Interface> {
    let addresses =
        [("192.0.2.7", 32), ("192.0.2.8", 32), ("2001:db8::7", 64), ("2001:db8::8", 64)];
    vec![interface(0, &addresses, &["169.254.0.1", "fe80::1"])]
}

fn first_boot(seed: &Seed) -> Value {
    let (disk, folder) = (seed.disk().unwrap(), tempfile::tempdir().unwrap());
    for name in files(&disk) {
        std::fs::write(folder.path().join(&name), file(&disk, &name)).unwrap();
    }
    let default = || std::env::home_dir().unwrap().join(".cache/drover");
    let cache = std::env::var_os("DROVER_CACHE").map_or_else(default, PathBuf::from);
    let source = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(cache.join("venv-cloudbase-init/bin/python"))
        .arg(source.join("tests/cloudbase-init/first_boot.py"))
        .args([&source.join("../docs/windows.md"), folder.path()])
        .output()
        .expect("scripts/lint-tools installs cloudbase-init");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.is_empty(), "{errors}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
#[ignore = "needs cloudbase-init: scripts/lint-tools"]
fn each_address_gets_the_gateway_of_its_ip_version() {
    let mut interfaces = seed().interfaces;
    interfaces[0].mtu = drover_types::Mtu::optional(1450).unwrap();
    let expected = json!({
        "host_name": "web1",
        "keys": { "Administrator": format!("{KEY}\n") },
        "passwords": { "Administrator": "random" },
        "adapters": { "52:54:00:12:34:00": "eth0", "52:54:00:12:34:02": "eth2" },
        "mtus": { "eth0": 1450 },
        "addresses": [
            ["eth0", "192.0.2.7/24", "192.0.2.1", ["192.0.2.53"]],
            ["eth0", "2001:db8::7/64", "2001:db8::1", ["192.0.2.53"]],
        ],
        "scripts": ["#ps1\necho 'é'\n"],
    });
    assert_eq!(first_boot(&windows("#ps1\necho 'é'\n", interfaces)), expected);
}

#[test]
#[ignore = "needs cloudbase-init: scripts/lint-tools"]
fn a_script_adds_further_addresses_and_outside_gateways() {
    let booted = first_boot(&windows("#ps1\necho 'é'\n", routed()));
    let addresses = json!([
        ["eth0", "192.0.2.7/32", null, ["192.0.2.53"]],
        ["eth0", "2001:db8::7/64", null, ["192.0.2.53"]],
    ]);
    assert_eq!(booted["addresses"], addresses);
    let script = "\
New-NetIPAddress -InterfaceAlias eth0 -IPAddress '192.0.2.8' -PrefixLength 32 -SkipAsSource $true
New-NetIPAddress -InterfaceAlias eth0 -IPAddress '2001:db8::8' -PrefixLength 64 -SkipAsSource $true
New-NetRoute -InterfaceAlias eth0 -DestinationPrefix '169.254.0.1/32'
New-NetRoute -InterfaceAlias eth0 -DestinationPrefix '0.0.0.0/0' -NextHop '169.254.0.1'
New-NetRoute -InterfaceAlias eth0 -DestinationPrefix '::/0' -NextHop 'fe80::1'
exit 0
";
    assert_eq!(booted["scripts"], json!([script, "#ps1\necho 'é'\n"]));
}

#[test]
#[ignore = "needs cloudbase-init: scripts/lint-tools"]
fn cloud_config_sets_the_password_also_inside_a_mime_message() {
    let config = "#cloud-config\nusers:\n- {name: Administrator, passwd: Secret-1}\n";
    let message = format!(
        "Content-Type: multipart/mixed; boundary=b\n\n--b\nContent-Type: text/cloud-config\n\n\
         {config}\n--b--\n"
    );
    for user_data in [config, &message] {
        let booted = first_boot(&windows(user_data, routed()));
        assert_eq!(booted["passwords"], json!({ "Administrator": "Secret-1" }));
        assert_eq!(booted["scripts"].as_array().unwrap().len(), 1);
    }
}

#[test]
#[ignore = "needs cloudbase-init: scripts/lint-tools"]
fn a_template_is_still_rendered() {
    let template = "## template: jinja\n#ps1\necho {{ v1.local_hostname }}";
    let booted = first_boot(&windows(template, routed()));
    assert_eq!(booted["scripts"], json!(["#ps1\necho web1.example.org"]));
}
