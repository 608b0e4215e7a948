//! SSH keys and user data reach cloud-init in the forms that users supply them.

use std::fs;
use std::process::{Command, Stdio};

use drover_e2e::process::{run, wait_for};
use drover_e2e::vps::{self, BOOT_TIMEOUT, Vps};
use drover_e2e::{Error, Result, paths};

use crate::ensure;
use crate::moves::operate;
use crate::scenario::{Scenario, scenario};
use crate::world::World;

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(keys_and_user_data_are_applied).long()];

fn keys_and_user_data_are_applied(world: &mut World) -> Result<()> {
    seeded_vps(world, "seeded", "host1")?;
    // A later drain would copy the image, which takes an emulated host's only CPU from its guests.
    operate(world, "domain delete seeded --force --yes")?;
    world.vpsctl().run(&["image", "delete", vps::IMAGE, "--yes"]).map(drop)
}

/// Creates a VPS with an SSH key that has options, and with user data that has a BOM and CRLF line
/// endings and defines its own user. The key's forced command prints cloud-init's results,
/// and the SMBIOS UUID.
pub(crate) fn seeded_vps(world: &World, name: &str, host: &str) -> Result<Vps> {
    vps::prepare(&world.cluster, host, |line| println!("  {line}"))?;
    let folder = paths::run_dir(world.lab().name()).join("seeds");
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).map_err(Error::io("cannot create", &folder))?;
    let (private, keys, user_data) =
        (folder.join("id"), folder.join("keys.pub"), folder.join("user.yaml"));
    run(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&private))?;
    let public = folder.join("id.pub");
    let public = fs::read_to_string(&public).map_err(Error::io("cannot read", &public))?;
    let command = "cat /user-data-was-read; id -un; ls /sys/class/net; \
                   sudo cat /sys/class/dmi/id/product_uuid";
    let line = format!("from=\"10.0.0.0/8\",no-agent-forwarding,command=\"{command}\" {public}");
    fs::write(&keys, line).map_err(Error::io("cannot write", &keys))?;
    let text = "\u{feff}#cloud-config\r\nusers:\r\n- name: deploy\r\n  shell: /bin/bash\r\n  \
                sudo: \"ALL=(ALL) NOPASSWD:ALL\"\r\n\
                write_files:\r\n- path: /user-data-was-read\r\n  content: \"yes\\n\"\r\n";
    fs::write(&user_data, text).map_err(Error::io("cannot write", &user_data))?;

    let flags = ["--ssh-key", &*keys.to_string_lossy(), "--host-name", "Web1.Example.ORG"];
    let mut vps = Vps::new(&world.cluster, name);
    vps.user_data = Some(user_data);
    vps.flags = flags.map(str::to_owned).to_vec();
    "deploy".clone_into(&mut vps.user);
    let vpsctl = world.vpsctl();
    world.succeeds(&vps.create(&vpsctl, Some(host))?)?;
    let address = vps.address(&vpsctl)?;
    let login = || -> Result<Option<String>> {
        let mut ssh = world.lab().netns().command("ssh")?;
        ssh.args(["-F", "none", "-i"]).arg(&private).stdin(Stdio::null());
        for option in [
            "BatchMode=yes",
            "ConnectTimeout=20",
            "ServerAliveInterval=30",
            "LogLevel=ERROR",
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
        ] {
            ssh.args(["-o", option]);
        }
        Ok(run(ssh.arg(format!("deploy@{address}"))).ok())
    };
    let printed = wait_for("a login as deploy", BOOT_TIMEOUT, login)?;
    // The NIC has the name given in the seed, which cloud-init before 22.2 relies on.
    let domain = vpsctl.json(&["domain", "show", name])?;
    let expected = format!("yes\ndeploy\nenp0s1\nlo\n{}\n", domain["uid"].as_str().unwrap_or("?"));
    ensure!(printed == expected, "the guest printed {printed:?} instead of {expected:?}");
    Ok(vps)
}
