//! Runs the scripts of `e2e/clients` and `console/test` against the lab's cluster.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use drover_e2e::cluster::{CONTROLLERS, servers, web_address};
use drover_e2e::process::run;
use drover_e2e::secrets::Secrets;
use drover_e2e::{Error, Result, paths};

use crate::ensure;
use crate::world::{TIMEOUT, World};

/// Runs a script from the source tree against a follower. Its output and artifacts are kept in the
/// cache's `logs`.
pub(crate) fn run_script(
    world: &World,
    interpreter: &[&str],
    script: &str,
    variables: &[(&str, String)],
) -> Result<()> {
    let (source, secrets) = (paths::source_dir()?, Secrets::of(world.lab().name()));
    run(&mut Command::new(source.join("e2e/clients/setup")))?;
    let script = source.join(script);
    let folder =
        paths::cache_dir().join("logs/clients").join(script.file_stem().unwrap_or_default());
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).map_err(Error::io("cannot create", &folder))?;
    let log = folder.join("log");
    let output = || {
        File::options()
            .create(true)
            .append(true)
            .open(&log)
            .map_err(Error::io("cannot write", &log))
    };
    let token = fs::read_to_string(secrets.admin_token())
        .map_err(Error::io("cannot read", secrets.admin_token()))?;
    let follower = world.cluster.wait_leader(TIMEOUT)? % CONTROLLERS.len() as u64 + 1;
    let path = format!(
        "{}/venv-clients/bin:{}:{}",
        paths::cache_dir().display(),
        paths::program("").display(),
        std::env::var("PATH").unwrap_or_default()
    );
    let mut command = world.lab().netns().command("timeout")?;
    command
        .arg(format!("{:.0}m", 40.0 * drover_e2e::speed::time_scale()))
        .args(interpreter)
        .arg(&script)
        .current_dir(&folder);
    // Drop any proxy settings, because a proxy cannot reach the lab.
    command.env_clear().env("PATH", path).env("HOME", &folder).env("LANG", "C.UTF-8");
    command
        .env("DROVER_URL", format!("https://{}", web_address(follower)))
        .env("DROVER_SERVER", servers());
    command
        .env("DROVER_TOKEN", token.trim())
        .env("DROVER_CA", secrets.ca())
        .env("CURL_CA_BUNDLE", secrets.ca())
        .envs(variables.iter().cloned());
    let status = command.stdin(Stdio::null()).stdout(output()?).stderr(output()?).status();
    let printed = fs::read_to_string(&log).unwrap_or_default();
    let end = &printed[printed.floor_char_boundary(printed.len().saturating_sub(2000))..];
    ensure!(
        status.map_err(Error::io("cannot run", &script))?.success(),
        "{} ends with:\n{end}",
        log.display()
    );
    Ok(())
}
