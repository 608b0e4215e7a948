//! Login, tokens and the audit log.

use std::{
    io::Write,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
};

use super::{
    Controller,
    common::{Ended, vpsctl},
    fake_nodes::Cluster,
};

pub(super) const ADMIN: &str = "drover_0123456789abcdef0123456789abcdef";

/// Runs `vpsctl` with only the given configuration directory and environment.
pub(super) fn user(
    config: &Path,
    environment: &[(&str, &str)],
    args: &[&str],
    input: &str,
) -> Ended {
    let mut command = Command::new(env!("CARGO_BIN_EXE_vpsctl"));
    for name in ["DROVER_SERVER", "DROVER_TOKEN", "DROVER_TOKEN_FILE", "DROVER_LOG"] {
        command.env_remove(name);
    }
    command.env("XDG_CONFIG_HOME", config).envs(environment.iter().copied());
    command.args(["--timeout", "30s"]).args(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // The command may exit before reading all input.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    Ended {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

#[test]
fn a_person_logs_in_and_makes_tokens_for_programs() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("admin");
    std::fs::write(&file, format!("{ADMIN}\n")).unwrap();
    let file = file.to_str().unwrap();
    let controller = Controller::spawn_with(&["--admin-token-file", file]);
    controller.wait_for_leader();
    let server = controller.address.as_str();
    let config = home.path().join("config");
    let vpsctl = |args: &[&str], input: &str| user(&config, &[], args, input);

    // An unknown token is not saved.
    vpsctl(&["login", "--server", server], "drover_mistyped\n").says(9, "unknown token");
    vpsctl(&["login", "--server", server], "two words\n").says(2, "expected one word");
    vpsctl(&["login", "--server", server], "\n").says(2, "is empty");
    vpsctl(&["login", "--server", server, "--token-file", "/none"], "").says(2, "--token-file");
    assert!(!config.join("drover").exists());

    let login = vpsctl(&["login", "--server", server], &format!("  {ADMIN}\r\n"));
    assert_eq!(login.code, 0, "{login:?}");
    assert!(login.stdout.contains("administrator") && !login.stdout.contains(ADMIN), "{login:?}");
    let kept = config.join("drover/login.json");
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&kept), mode(kept.parent().unwrap())), (0o600, 0o700));
    assert_eq!(std::fs::read_dir(kept.parent().unwrap()).unwrap().count(), 1);

    // From now on neither the server nor the token has to be named.
    let who = vpsctl(&["-o", "json", "whoami"], "").json();
    assert_eq!((&who["token"]["role"], &who["closed"]), (&"administrator".into(), &false.into()));
    let token = vpsctl(&["token", "create", "ci", "--role", "support", "--expires", "30d"], "");
    token.says(0, "ci, role support, expires 20");
    let secret = token.stdout.trim();
    assert!(secret.starts_with("drover_") && !secret.contains(' '), "{token:?}");
    vpsctl(&["token", "create", "ci", "--role", "support"], "").says(4, "tokens/ci already exists");
    vpsctl(&["token", "create", "a\nb", "--role", "support"], "").says(2, "accepted: ");
    vpsctl(&["token", "create", "x", "--role", "king"], "").says(2, "possible values");
    vpsctl(&["token", "create", "x", "--role", "tenant"], "").says(2, "--tenant");
    vpsctl(&["token", "create", "x", "--role", "support", "--expires", "soon"], "").says(2, "30d");
    let made = ["-o", "json", "token", "create", "acme", "--role", "tenant", "--tenant", "acme"];
    let made = vpsctl(&made, "").json();
    assert!(made["secret"].as_str().unwrap().starts_with("drover_"));
    assert_eq!(made["token"]["tenant"], "acme");

    // Automation passes its token in the environment.
    let program = |token: &str, args: &[&str]| user(&config, &[("DROVER_TOKEN", token)], args, "");
    assert_eq!(
        program(&format!(" {secret}\n"), &["-o", "json", "node", "list"]).json(),
        serde_json::json!([])
    );
    program(secret, &["token", "list"]).says(9, "the role support, which may not call ListTokens");
    let (disk, xl) = (home.path().join("disk"), home.path().join("web.cfg"));
    std::fs::write(&disk, vec![0; 1 << 20]).unwrap();
    std::fs::write(&xl, format!("name = 'web'; disk = ['{},,xvda']", disk.display())).unwrap();
    program(secret, &["domain", "import-xl", xl.to_str().unwrap(), "--dry-run"])
        .says(9, "may not call ImportImage");
    program("no token", &["node", "list"]).says(2, "DROVER_TOKEN is not a valid token");
    let file = home.path().join("ci");
    std::fs::write(&file, format!("\n{secret}\r\n")).unwrap();
    let by_file = [("DROVER_TOKEN_FILE", file.to_str().unwrap())];
    assert!(user(&config, &by_file, &["whoami"], "").stdout.contains("ci"));
    user(&config, &[("DROVER_TOKEN_FILE", "/none")], &["whoami"], "").says(2, "DROVER_TOKEN_FILE");
    let misplaced = user(&config, &[("DROVER_TOKEN_FILE", secret)], &["whoami"], "");
    assert!(!misplaced.says(2, "DROVER_TOKEN_FILE").stderr.contains(secret));
    user(&config, &[("DROVER_CONTEXT", "")], &["whoami"], "").says(2, "DROVER_CONTEXT");
    let missing = [("DROVER_CA", "/none"), ("DROVER_TOKEN_FILE", "/none")];
    let authority = home.path().join("authority");
    user(
        &config,
        &missing,
        &["cluster", "init", "--cluster-id=test", authority.to_str().unwrap()],
        "",
    )
    .says(0, "");

    assert_eq!(vpsctl(&["token", "revoke", "ci"], "").stdout, "ci is revoked\n");
    program(secret, &["node", "list"]).says(9, "ci was revoked at 20");
    vpsctl(&["token", "revoke", "nobody"], "").says(3, "tokens/nobody does not exist");
    let list = vpsctl(&["token", "list"], "").stdout;
    assert!(list.contains("revoked") && list.contains("acme") && !list.contains(secret), "{list}");
    let audit = vpsctl(&["-o", "json", "audit", "--since", "1h"], "").json();
    let created = audit.as_array().unwrap().iter().find(|entry| entry["method"] == "CreateToken");
    let created = created.unwrap();
    assert_eq!(
        (&created["target"], &created["role"]),
        (&"tokens/ci".into(), &"administrator".into())
    );
    assert!(vpsctl(&["audit"], "").stdout.contains("RevokeToken"));

    assert!(vpsctl(&["logout"], "").stdout.starts_with("logged out"));
    assert!(!kept.exists());
    assert_eq!(vpsctl(&["logout"], "").stdout, "not logged in\n");
    assert!(vpsctl(&["--server", server, "whoami"], "").stdout.contains("none"));
}

#[test]
fn node_verify_needs_an_administrator_and_a_bridged_network() {
    let (cluster, home) = (Cluster::start(), tempfile::tempdir().unwrap());
    let token = cluster.ok("token create ops --role operator");
    let environment = [("DROVER_SERVER", cluster.address.as_str()), ("DROVER_TOKEN", token.trim())];
    user(home.path(), &environment, &["node", "verify", "a"], "")
        .says(9, "the role operator, which may not call CreateDomain");
    cluster.ok("network create public --mode routed --upstream on-link --subnet 203.0.113.0/24");
    cluster.line("node verify a --network public").says(2, "needs a bridged network");
}

/// With an invalid token file, the controller exits immediately and describes the expected content.
#[test]
fn an_administrators_token_must_be_long() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("admin");
    std::fs::write(&file, "short\n").unwrap();
    let output = Command::new(super::controller_binary())
        .args(["--id", "1", "--cluster-id", "test", "--listen", "127.0.0.1:0", "--data-dir"])
        .arg(home.path().join("data"))
        .arg("--admin-token-file")
        .arg(&file)
        .output()
        .unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(said.contains("--admin-token-file") && said.contains("32 to 256"), "{said}");
}

#[test]
fn cluster_init_writes_an_admin_token_and_never_replaces_one() {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name).to_str().unwrap().to_owned();
    let read = |file: &str| std::fs::read_to_string(file).unwrap();
    let init = |dir: &str, flags: &[&str]| {
        let dir = path(dir);
        let args = [&["cluster", "init", "--cluster-id=test", &dir], flags].concat();
        user(home.path(), &[], &args, "").says(0, "");
        format!("{dir}/controller/admin-token")
    };

    let file = init("a", &[]);
    let token = read(&file);
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_ne!(read(&init("b", &[])), token);
    let controller = Controller::spawn_with(&["--admin-token-file", &file]);
    controller.wait_for_leader();
    let args = ["--server", &controller.address, "whoami"];
    let caller = user(home.path(), &[("DROVER_TOKEN_FILE", &file)], &args, "");
    assert!(caller.stdout.contains("administrator"), "{caller:?}");

    assert_eq!(read(&init("a", &["--renew"])), token);
    std::fs::remove_file(path("b/controller/admin-token")).unwrap();
    assert!(!Path::new(&init("b", &["--renew"])).exists());
    std::fs::create_dir_all(path("c/controller")).unwrap();
    std::fs::write(path("c/controller/admin-token"), ADMIN).unwrap();
    assert_eq!(read(&init("c", &[])), ADMIN);
}

/// Linux connects 0.0.0.0 to this machine, but vpsctl must treat it like any other address.
#[test]
fn tokens_leave_loopback_unencrypted_only_on_request() {
    let home = tempfile::tempdir().unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let remote = format!("0.0.0.0:{}", listener.local_addr().unwrap().port());
    let token = [("DROVER_TOKEN", ADMIN)];
    for (environment, args, input) in [
        (&token[..], &["node", "list"][..], ""),
        (&token, &["doctor"], ""),
        (&[], &["login"], ADMIN),
        (&[], &["token", "create", "ci", "--role", "support"], ""),
        (&[], &["node", "token", "host1"], ""),
    ] {
        let ended = user(home.path(), environment, &[&["--server", &remote], args].concat(), input);
        ended.says(2, "unencrypted: pass the cluster's ca.crt with --ca FILE");
    }
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "vpsctl has connected");

    let controller = Controller::spawn_with(&[]);
    controller.wait_for_leader();
    let remote = controller.address.replace("127.0.0.1", "0.0.0.0");
    user(home.path(), &[], &["--server", &remote, "node", "list"], "").says(0, "");
    let args = ["--server", &remote, "token", "create", "ci", "--role", "support"];
    user(home.path(), &[("DROVER_ALLOW_PLAINTEXT", "1")], &args, "").says(0, "save the secret");
}

#[test]
fn a_token_is_rotated_and_revoked_with_its_descendants() {
    let home = tempfile::tempdir().unwrap();
    let controller = Controller::spawn_with(&[]);
    controller.wait_for_leader();
    let run = |token: &str, line: &str| {
        let environment = [("DROVER_SERVER", &*controller.address), ("DROVER_TOKEN", token.trim())];
        user(home.path(), &environment, &Vec::from_iter(line.split(' ')), "")
    };
    let old = run("", "token create ann --role administrator").stdout;
    let child = run(&old, "token create ci --role support").stdout;
    let rotated = run(&old, "token rotate ann --expires 30d");
    rotated.says(0, "ann, role administrator, expires 20");
    run(&old, "whoami").says(9, "unknown token");
    run(&child, "whoami").says(0, "");
    assert_eq!(
        run(&rotated.stdout, "token revoke ann").stdout,
        "ann is revoked\nalso revoked: ci\n"
    );
    run(&child, "whoami").says(9, "ci was revoked");

    run("", "tenant create acme --ordering true").says(0, "");
    assert!(run("", "tenant list").stdout.contains("0 of 100"));
    let tenant = run("", "token create customer --role tenant --tenant acme").stdout;
    for line in ["token create own", "token rotate own", "token revoke own"] {
        run(&tenant, line).says(0, "");
    }
}

#[test]
fn a_file_that_receives_a_secret_becomes_private() {
    let (home, controller) = (tempfile::tempdir().unwrap(), Controller::spawn_with(&[]));
    controller.wait_for_leader();
    for (line, expected) in [
        ("token list", 0o644),
        ("token create ci --role support", 0o600),
        ("token rotate ci -o json", 0o600),
        ("webhook create shop https://shop.example", 0o600),
    ] {
        let file = std::fs::File::create(home.path().join("out")).unwrap();
        file.set_permissions(std::fs::Permissions::from_mode(0o644)).unwrap();
        let mut command = vpsctl(&controller.address, &Vec::from_iter(line.split(' ')));
        assert!(command.stdout(file.try_clone().unwrap()).status().unwrap().success(), "{line}");
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, expected, "{line}");
    }
}

#[test]
fn a_cluster_backup_is_private_even_if_it_replaces_a_public_file() {
    let home = tempfile::tempdir().unwrap();
    let controller = Controller::spawn_with(&[]);
    controller.wait_for_leader();
    let file = home.path().join("cluster.bak");
    for public in [file.clone(), file.with_added_extension("partial")] {
        std::fs::write(&public, "earlier").unwrap();
        std::fs::set_permissions(&public, std::fs::Permissions::from_mode(0o644)).unwrap();
    }
    let args = ["--server", &controller.address, "cluster", "backup", file.to_str().unwrap()];
    user(home.path(), &[], &args, "").says(0, "");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
}
