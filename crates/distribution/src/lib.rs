//! The host's Linux distribution, and its commands for installing packages.
//!
//! The distribution decides only the wording of hints. Behaviour depends on probes for features.
//! Callers use Debian's package names, which `packages.txt` translates.

use std::path::Path;

const PACKAGES: &str = include_str!("../packages.txt");

/// A family of distributions that share a package manager and package names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distribution {
    /// Debian, and its derivatives other than Ubuntu.
    Debian,
    /// Ubuntu and its derivatives.
    Ubuntu,
    /// RHEL, AlmaLinux, Rocky Linux and Fedora.
    RedHat,
    /// Any other, for which hints name Debian's packages.
    Other,
}

impl Distribution {
    /// The distribution of this host.
    pub fn of_host() -> Self {
        Self::of_root(Path::new("/"))
    }

    /// The distribution that is installed in a root directory.
    pub fn of_root(root: &Path) -> Self {
        let read = |path| std::fs::read_to_string(root.join(path));
        Self::parse(
            &read("etc/os-release").or_else(|_| read("usr/lib/os-release")).unwrap_or_default(),
        )
    }

    /// In os-release(5), `ID_LIKE` lists related distributions, the closest first.
    fn parse(os_release: &str) -> Self {
        let value = |key| os_release.lines().find_map(|line| line.strip_prefix(key));
        let values = ["ID=", "ID_LIKE="].into_iter().filter_map(value);
        let mut ids = values.flat_map(|value| value.split([' ', '"', '\'']));
        let family = ids.find_map(|id| match id {
            "debian" => Some(Self::Debian),
            "ubuntu" => Some(Self::Ubuntu),
            "rhel" | "fedora" => Some(Self::RedHat),
            _ => None,
        });
        family.unwrap_or(Self::Other)
    }

    /// The command that installs the equivalents of these Debian packages.
    pub fn install(self, packages: &[&str]) -> String {
        let names = packages.join(" ");
        match self {
            Self::Debian | Self::Ubuntu => format!("apt-get install {names}"),
            Self::RedHat => {
                let names: Vec<_> = packages.iter().flat_map(|name| red_hat_names(name)).collect();
                format!("dnf install {}", names.join(" "))
            }
            Self::Other => format!("install the equivalent of Debian's {names}"),
        }
    }

    /// The instruction to install one of Drover's own packages from the current directory.
    pub fn install_own(self, package: &str) -> String {
        match self {
            Self::Debian | Self::Ubuntu => format!("run apt-get install ./{package}_*.deb"),
            Self::RedHat => format!("run dnf install ./{package}-*.rpm"),
            Self::Other => "see cargo-install.md in the manual".to_owned(),
        }
    }

    /// The command that installs the headers for building modules of this kernel release.
    pub fn install_kernel_headers(self, release: &str) -> String {
        let prefix = if self == Self::RedHat { "kernel-devel" } else { "linux-headers" };
        self.install(&[&format!("{prefix}-{release}")])
    }

    /// The instruction to install ZFS and load its module.
    pub fn install_zfs(self) -> String {
        let (before, packages): (_, &[_]) = match self {
            Self::Debian => (
                "enable Debian's contrib component and run: ",
                &["linux-headers-amd64", "linux-headers-$(uname -r)", "zfs-dkms", "zfsutils-linux"],
            ),
            // Its kernels include the module.
            Self::Ubuntu => ("run: ", &["zfsutils-linux"]),
            Self::RedHat => (
                "add the repositories of OpenZFS and EPEL, and run: ",
                &["kernel-devel", "zfsutils-linux"],
            ),
            Self::Other => return "install OpenZFS and run: modprobe zfs".to_owned(),
        };
        format!("{before}{} && modprobe zfs", self.install(packages))
    }
}

/// A name that the table lacks is passed on unchanged.
fn red_hat_names(package: &str) -> Vec<&str> {
    let row = PACKAGES.lines().find(|line| line.split(' ').next() == Some(package));
    row.map_or_else(|| vec![package], |row| row.split_whitespace().skip(1).collect())
}

#[cfg(test)]
mod tests {
    use super::Distribution::{self, Debian, Other, RedHat, Ubuntu};

    #[test]
    fn the_closest_known_relative_decides_the_family() {
        for (os_release, family) in [
            ("VERSION_ID=\"13\"\nID=debian\n", Debian),
            ("ID_LIKE=debian\nID=ubuntu\n", Ubuntu),
            ("ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n", Ubuntu),
            ("ID=\"almalinux\"\nID_LIKE=\"rhel centos fedora\"\n", RedHat),
            ("ID='rhel'\n", RedHat),
            ("ID=arch\nNAME=debian\n", Other),
            ("", Other),
        ] {
            assert_eq!(Distribution::parse(os_release), family, "{os_release}");
        }
    }

    #[test]
    fn hints_have_the_names_of_the_distribution() {
        let firmware = ["seabios", "ovmf"];
        assert_eq!(Ubuntu.install(&firmware), "apt-get install seabios ovmf");
        assert_eq!(RedHat.install(&firmware), "dnf install seabios-bin seavgabios-bin edk2-ovmf");
        assert_eq!(RedHat.install_kernel_headers("5.14"), "dnf install kernel-devel-5.14");
        assert!(RedHat.install_zfs().ends_with("dnf install kernel-devel zfs && modprobe zfs"));
        assert_eq!(RedHat.install_own("vpsctl"), "run dnf install ./vpsctl-*.rpm");
    }
}
