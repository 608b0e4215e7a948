//! Runs Debian's cloud-init on the seed, in the throwaway root of `tests/cloud-init/boot`.

use std::fs;
use std::process::Command;

use super::*;

/// Defines one user without a key, and sets root's password.
const CONFIG: &str = "#cloud-config\nusers: [app]\nchpasswd: {list: 'root:old', expire: false}\n";
const SET_PASSWORD: &str = "echo root:old | chpasswd";
/// Root's password hash in the image.
const NO_PASSWORD: &str = "*";

/// The users that can log in with `KEY`, and root's password hash.
type Access = (Vec<String>, String);

/// Boots a new guest for each seed, and also returns cloud-init's output.
fn boot(seeds: &[Seed]) -> Vec<(Access, String)> {
    let folders: Vec<_> = seeds.iter().map(|_| tempfile::tempdir().unwrap()).collect();
    for (seed, folder) in seeds.iter().zip(&folders) {
        let disk = seed.disk().unwrap();
        for name in files(&disk) {
            fs::write(folder.path().join(&name), file(&disk, &name)).unwrap();
        }
        fs::write(folder.path().join("included"), CONFIG).unwrap();
    }
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cloud-init/boot"))
        .args(folders.iter().map(tempfile::TempDir::path))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let results = folders.iter().map(|folder| {
        let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
        let (keys, suffix) = (read("keys"), format!("/.ssh/authorized_keys:{KEY}"));
        let homes = keys.lines().filter_map(|line| line.strip_suffix(suffix.as_str()));
        let mut users: Vec<String> = homes.map(|home| home.replace("home/", "")).collect();
        users.sort();
        let hash = read("shadow").split(':').nth(1).unwrap().trim_start_matches('!').to_owned();
        ((users, hash), read("log"))
    });
    results.collect()
}

fn with(user_data: &str) -> Seed {
    Seed { user_data: user_data.into(), interfaces: Vec::new(), ..seed() }
}

/// As Terraform's `cloudinit_config` writes it.
fn multipart(config: &str) -> String {
    format!(
        "Content-Type: multipart/mixed; boundary=\"B\"\nMIME-Version: 1.0\r\n\r\n--B\r\n\
         Content-Type: text/cloud-config\r\nMime-Version: 1.0\r\n\r\n{config}\r\n--B--\r\n"
    )
}

#[test]
#[ignore = "needs root, and fetches Debian's cloud-init"]
fn after_a_reinstall_every_form_gives_a_user_the_key_and_root_no_password() {
    // `CONFIG`, compressed.
    let compressed = "Content-Type: application/x-gzip\nContent-Transfer-Encoding: base64\n\n\
                      H4sIAAAAAAACA1NOzskvTdFNzs9Ly0znKi1OLSq2UohOLCiI5UrOKEgsLi5PsVKo\n\
                      zsksLrFSUC/Kzy+xys9JUddRSK0oyCxKtVJIS8wpTq3lAgAaghCJRwAAAA==\n";
    let script = format!("#!/bin/sh\n{SET_PASSWORD}\n");
    let own_keys = "#cloud-config\nusers:\n\
                    - {name: root, plain_text_passwd: old, lock_passwd: false}\n\
                    - {name: web, shell: /bin/false}\n\
                    - {name: app, ssh_authorized_keys: [ssh-ed25519 AAAA own]}\n";
    let no_vendor_data = format!("{CONFIG}vendor_data: {{enabled: false}}\n");
    let own_handler = "#part-handler\ndef list_types(): return []\ndef handle_part(*_): pass\n";
    let forms = [
        (multipart(CONFIG), "app"),
        (mime::message(&[compressed.to_owned()]), "app"),
        (format!("#cloud-config-archive\n{}", json!([CONFIG, script])), "app"),
        (format!("## template: jinja\n{}", CONFIG.replace("app", "{{ 'APP' | lower }}")), "app"),
        ("#include\nfile:///var/lib/cloud/seed/nocloud/included\n".to_owned(), "app"),
        // Text after the header, an empty list of keys, and a string that only PyYAML accepts.
        (
            CONFIG
                .replace("#cloud-config", "#cloud-config of a shop\nruncmd:\n  - \"echo a\n  b\"")
                .replace("[app]", "[{name: app, ssh_authorized_keys: []}]"),
            "app",
        ),
        (own_keys.to_owned(), "app"),
        (
            format!(
                "#cloud-config\nusers: []\nbootcmd: [{SET_PASSWORD}]\nruncmd: [{SET_PASSWORD}]"
            ),
            "debian",
        ),
        (multipart(&no_vendor_data), "app"),
        (no_vendor_data, "app"),
        (format!("#cloud-config-archive\n{}", json!([own_handler, CONFIG])), "app"),
        // cloud-init ignores these two.
        (multipart(&format!("{CONFIG}a: b: c\n")), "debian"),
        (CONFIG.replace("#cloud-config\n", ""), "debian"),
    ];
    let reinstalled = |text: &str| Seed { ignores_user_data_passwords: true, ..with(text) };
    let seeds: Vec<Seed> = forms.iter().map(|(text, _)| reinstalled(text)).collect();
    for ((text, user), (access, log)) in forms.iter().zip(boot(&seeds)) {
        assert_eq!(access, (vec![(*user).to_owned()], NO_PASSWORD.to_owned()), "{text}\n{log}");
    }
}

#[test]
#[ignore = "needs root, and fetches Debian's cloud-init"]
fn current_passwords_are_set() {
    const NEW: &str = "$6$salt$new";
    let reinstalled = Seed {
        ignores_user_data_passwords: true,
        password_hashes: [("root".into(), NEW.into())].into(),
        root_login: true,
        ..with(&format!("#cloud-config\nusers: []\nruncmd: [{SET_PASSWORD}]\n"))
    };
    let results = boot(&[with(&multipart(CONFIG)), reinstalled]);
    let ((users, hash), log) = &results[0];
    assert!(*users == ["app"] && hash.starts_with('$'), "{users:?} {hash}\n{log}");
    let ((users, hash), log) = &results[1];
    assert!(*users == ["root"] && hash == NEW, "{users:?} {hash}\n{log}");
}
