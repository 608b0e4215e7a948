//! Settings, SSH keys, tenants' tokens and links, and the flags of the identity provider.

use super::{Controller, access::user};

pub(super) const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAII9N9cbrOzVk4Z+FMUI0ZW3VcxW8Eg4Xqxhk5wqK0g7T";

#[test]
fn settings_keys_and_tokens_are_managed_from_files_as_people_save_them() {
    let (controller, home) = (Controller::start(), tempfile::tempdir().unwrap());
    let run = |args: &[&str]| controller.run(args);
    let file = |name: &str, text: &str| {
        let path = home.path().join(name);
        std::fs::write(&path, format!("\u{feff}{text}\r\n")).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let logo = file("logo.png", "<svg xmlns=\"http://www.w3.org/2000/svg\"/>");
    let key = file("key.pub", &format!("{KEY} ann@desk"));
    let private = file("key", "-----BEGIN OPENSSH PRIVATE KEY-----");

    run(&["settings", "set"]).says(2, "--logo");
    run(&["settings", "set", "--logo", &key]).says(2, "is not a PNG");
    let set = run(&["settings", "set", "--logo", &logo, "--color", "#0B6E4F"]);
    assert!(set.stdout.contains("image/svg+xml"), "{set:?}");
    let branding = &run(&["-o", "json", "settings", "set", "--logo", "none"]).json()["branding"];
    assert_eq!([&branding["logo"], &branding["color"]], ["", "#0b6e4f"]);

    assert_eq!(run(&["tenant", "create", "acme"]).code, 0);
    assert!(run(&["tenant", "link", "acme"]).stdout.starts_with("/#link="));
    run(&["token", "create", "acme"]).says(2, "--role");
    let token = run(&["token", "create", "acme", "--role", "tenant", "--tenant", "acme"]).stdout;
    let environment = [("DROVER_SERVER", &*controller.address), ("DROVER_TOKEN", token.trim())];
    let acme = |args: &[&str]| user(home.path(), &environment, args, "");
    acme(&["token", "create", "acme--ci"]).says(0, "acme--ci, role tenant of acme");
    acme(&["token", "create", "terraform"]).says(0, "acme--terraform, role tenant of acme");
    run(&["ssh-key", "list"]).says(2, "add --tenant");
    acme(&["ssh-key", "add", &private]).says(2, "a private key");
    assert!(acme(&["ssh-key", "add", &key]).stdout.contains("ann@desk"));
    let name = run(&["-o", "name", "ssh-key", "list", "--tenant", "acme"]).stdout;
    acme(&["ssh-key", "add", &key]).says(4, "already stored as \"ann@desk\"");
    acme(&["ssh-key", "delete", "bob@desk"]).says(3, "no key is named");
    assert_eq!(acme(&["ssh-key", "delete", "ann@desk"]).code, 0);
    let audit = run(&["-o", "json", "audit", "--search", "sshkeys/", "--limit", "1"]).json();
    assert_eq!(audit.as_array().unwrap().len(), 1);
    // The rejected calls are buffered, and may be written after the deletion.
    let audit = run(&["-o", "json", "audit", "--search", "sshkeys/"]).json();
    let mut entries = audit.as_array().unwrap().iter();
    assert!(entries.any(|it| [&it["method"], &it["target"]] == ["DeleteSshKey", name.trim()]));

    assert!(run(&["oidc", "show"]).stdout.starts_with("no identity provider"));
    run(&["oidc", "set", "--client-id", "drover"]).says(2, "--issuer, --redirect-url, --group");
    let typed = run(&["oidc", "set", "--client-secret-file", "hunter2"]);
    assert!(typed.code == 2 && !typed.stderr.contains("hunter2"), "{typed:?}");
    assert_eq!(run(&["oidc", "delete", "--yes"]).code, 0);
}
