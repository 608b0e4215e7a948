//! Parser for the EXTLINUX and SYSLINUX configuration that Alpine uses: a list of labels, each with
//! a kernel, and a default label. Keywords are case-insensitive, and relative paths start at the
//! directory of the configuration file.

/// Possible paths of the configuration, on a root filesystem or a separate `/boot` filesystem.
pub(crate) const PATHS: [&str; 8] = [
    "/boot/extlinux/extlinux.conf",
    "/boot/extlinux.conf",
    "/extlinux/extlinux.conf",
    "/extlinux.conf",
    "/boot/syslinux/syslinux.cfg",
    "/boot/syslinux.cfg",
    "/syslinux/syslinux.cfg",
    "/syslinux.cfg",
];
/// Maximum size of the configuration file.
pub(crate) const CONFIG_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of labels, and of initrds per label.
const LABELS_MAX: usize = 256;
const INITRDS_MAX: usize = 16;

/// A label that boots Linux.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) name: String,
    /// An absolute path, like the initrd paths.
    pub(crate) kernel: String,
    pub(crate) initrds: Vec<String>,
    pub(crate) command_line: String,
    is_menu_default: bool,
}

/// Returns the default label. `path` is the path of the configuration file.
pub(crate) fn default_label(text: &str, path: &str) -> Option<Label> {
    let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
    let absolute = |file: &str| match file.starts_with('/') {
        true => file.to_owned(),
        false => format!("{directory}/{file}"),
    };
    let (mut default, mut labels) = (String::new(), Vec::<Label>::new());
    for line in text.lines().map(str::trim) {
        let (keyword, value) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let (value, count) = (value.trim(), labels.len());
        match (keyword.to_ascii_lowercase().as_str(), labels.last_mut()) {
            ("default", _) => value.clone_into(&mut default),
            ("label", _) if count < LABELS_MAX => {
                labels.push(Label { name: value.to_owned(), ..Label::default() });
            }
            ("menu", Some(label)) => label.is_menu_default |= value.eq_ignore_ascii_case("default"),
            // Skip SYSLINUX modules, such as menus.
            ("kernel" | "linux", Some(label)) if !value.ends_with(".c32") => {
                label.kernel = absolute(value);
            }
            ("initrd", Some(label)) => {
                label.initrds = value.split(',').take(INITRDS_MAX).map(absolute).collect();
            }
            ("append", Some(label)) => value.clone_into(&mut label.command_line),
            _ => {}
        }
    }
    labels.retain(|label| !label.kernel.is_empty());
    let wanted = labels
        .iter()
        .position(|label| label.name == default)
        .or_else(|| labels.iter().position(|label| label.is_menu_default))
        .unwrap_or(0);
    let mut label = labels.into_iter().nth(wanted)?;
    // Older configurations list initrds on the command line.
    let named = label.command_line.split_whitespace().find_map(|word| word.strip_prefix("initrd="));
    if let Some(files) = named.filter(|_| label.initrds.is_empty()) {
        label.initrds = files.split(',').take(INITRDS_MAX).map(absolute).collect();
    }
    Some(label)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers the output of Alpine's `update-extlinux` and handwritten files.
    #[test]
    fn the_default_is_found() {
        let alpine = "DEFAULT menu.c32\nPROMPT 0\nMENU TITLE Alpine/Linux Boot Menu\n\
                      LABEL virt\n  MENU LABEL Linux virt\n  LINUX vmlinuz-virt\n  INITRD initramfs-virt\n  \
                      APPEND root=UUID=x quiet\n\
                      LABEL lts\n  MENU DEFAULT\n  LINUX vmlinuz-lts\n  INITRD ucode.img,initramfs-lts\n  \
                      APPEND root=UUID=x modules=ext4\n\
                      LABEL memtest\n  KERNEL memtest.c32\n";
        let label = default_label(alpine, "/boot/extlinux.conf").unwrap();
        assert_eq!((label.name.as_str(), label.kernel.as_str()), ("lts", "/boot/vmlinuz-lts"));
        assert_eq!(label.initrds, ["/boot/ucode.img", "/boot/initramfs-lts"]);
        assert_eq!(label.command_line, "root=UUID=x modules=ext4");

        let typed =
            "default two\nlabel one\n kernel /a\nlabel two\n kernel /b\n append initrd=/c ro\n";
        let label = default_label(typed, "/extlinux.conf").unwrap();
        assert_eq!(
            (label.kernel.as_str(), label.initrds.as_slice()),
            ("/b", &["/c".to_owned()][..])
        );
        assert_eq!(default_label("DEFAULT x\nLABEL x\n  COM32 menu.c32\n", "/x"), None);
    }
}
