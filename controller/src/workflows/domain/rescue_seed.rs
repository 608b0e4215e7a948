//! The cloud-init settings of a rescue system with a one-time password.
//!
//! They replace the domain's own in the assignment, and only while it lists the rescue disk. The
//! domain's row never holds them, so they cannot reach the domain's own system. They are plain user
//! data, which agents of every release write to the seed, and which gives a seed to a domain that
//! has none. Of the domain's own settings only the SSH keys are passed on: its user data could
//! format the disks that are to be repaired.
//!
//! The password's hash is in the rescue disk's row, so it ends with the rescue.

use std::borrow::Cow;

use drover_proto::agent::v1::{Assignment, RescueMetadata};
use drover_proto::v1::CloudInit;
use serde_json::json;

use crate::model::DomainRecord;

/// Identifies the user data in an assignment whose agent is too old to keep [`RescueMetadata`].
const HEADER: &str = "#cloud-config\n# Drover rescue system\n";

/// sshd uses the first value that it reads. OpenSSH before 8.2 has no `Include`, and openSUSE has no
/// `/etc/ssh/sshd_config`, so both places get the settings.
const ALLOW_ROOT_LOGIN: &str = r"
mkdir -p /etc/ssh/sshd_config.d
printf 'PermitRootLogin yes\nPasswordAuthentication yes\n' > /etc/ssh/sshd_config.d/00-rescue.conf
file=/etc/ssh/sshd_config
[ ! -f $file ] || [ x$(head -n 1 $file | tr -d ' ') = xPermitRootLoginyes ] ||
    sed -i -e '1i PermitRootLogin yes' -e '1i PasswordAuthentication yes' $file
";

fn user_data(password_hash: &str) -> String {
    let set_password =
        json!(["sh", "-c", r#"printf 'root:%s\n' "$1" | chpasswd -e"#, "sh", password_hash]);
    let config = json!({
        // Otherwise root's keys only print a hint to log in as the default user.
        "disable_root": false,
        "ssh_pwauth": true,
        // Runs before sshd and the login prompts start.
        "bootcmd": [["sh", "-c", ALLOW_ROOT_LOGIN], set_password],
        // An image whose default user is root locks the password after `bootcmd`.
        "runcmd": [set_password],
    });
    format!("{HEADER}{config:#}\n")
}

/// Gives a rescue system its own settings. Without a password it uses the domain's.
pub(crate) fn apply(assignment: &mut Assignment, password_hash: &str) {
    let Some(spec) = assignment.spec.as_mut().filter(|_| !password_hash.is_empty()) else { return };
    let own = spec.cloud_init.take();
    spec.cloud_init = Some(CloudInit {
        host_name: "rescue".into(),
        ssh_authorized_keys: own.iter().flat_map(|own| own.ssh_authorized_keys.clone()).collect(),
        user_data: user_data(password_hash),
    });
    assignment.ignores_user_data_passwords = false;
    assignment.recovery.get_or_insert_default().rescue = Some(Box::new(RescueMetadata {
        cloud_init: own,
        password_hashes: std::mem::take(&mut assignment.password_hashes),
        rescue_password_hash: password_hash.to_owned(),
    }));
}

fn metadata(assignment: &Assignment) -> Option<&RescueMetadata> {
    assignment.recovery.as_ref()?.rescue.as_deref()
}

/// The password hash in an assignment that a node reports after a cluster restore.
pub(crate) fn password_hash(assignment: &Assignment) -> Option<&String> {
    metadata(assignment).map(|stored| &stored.rescue_password_hash)
}

/// Undoes [`apply`] in such an assignment. If the agent has dropped the domain's own settings, those
/// of `row` are used.
pub(crate) fn revert<'a>(assignment: &'a Assignment, row: &DomainRecord) -> Cow<'a, Assignment> {
    let seed = assignment.spec.as_ref().and_then(|spec| spec.cloud_init.as_ref());
    if !assignment.rescue || !seed.is_some_and(|seed| seed.user_data.starts_with(HEADER)) {
        return Cow::Borrowed(assignment);
    }
    let (cloud_init, password_hashes) = match metadata(assignment) {
        Some(stored) => (stored.cloud_init.clone(), stored.password_hashes.clone()),
        None => {
            let own = row.spec.as_ref().and_then(|spec| spec.cloud_init.clone());
            (own, row.password_hashes.clone())
        }
    };
    let mut reverted = Assignment { password_hashes, ..assignment.clone() };
    reverted.ignores_user_data_passwords = row.ignores_user_data_passwords;
    reverted.spec.get_or_insert_default().cloud_init = cloud_init;
    Cow::Owned(reverted)
}
