//! A small guest with a shell, whose disks are clones of a random image and carry a text mark.

use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::{Error, Lab, Result, paths, tools};

use crate::ensure;
use crate::world::{TIMEOUT, World};

pub(crate) const IMAGE: &str = "random";
/// The amount of data on each disk.
pub(crate) const IMAGE_BYTES: u64 = 16 << 20;
/// The mark is a sector in the middle of the image's data.
const MARK_SECTOR: u64 = 10_000;
/// Samples of the image, which every disk must still hold.
const SAMPLE_SECTORS: [u64; 3] = [0, MARK_SECTOR + 1, IMAGE_BYTES / 512 - 1];

pub(crate) struct MarkedDisk {
    lab: Lab,
    guest: Guest,
}

fn guest() -> Guest {
    Guest { memory_mib: 320, initramfs: tools::INITRAMFS, ..Guest::new("web1", 11) }
}

/// Each sector starts with its number as a line of text. The rest cannot be compressed.
fn image() -> Vec<u8> {
    let (mut bytes, mut random) = (Vec::new(), 0x9e37_79b9_7f4a_7c15_u64);
    for sector in 0..IMAGE_BYTES / 512 {
        bytes.extend(format!("{sector:07}\n").bytes());
        for _ in 1..64 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            bytes.extend(random.to_ne_bytes());
        }
    }
    bytes
}

pub(crate) fn import_image(world: &World, host: &str) -> Result<()> {
    let file = paths::disk_dir(world.lab().name()).join("random.raw");
    std::fs::write(&file, image()).map_err(Error::io("cannot write", &file))?;
    let file = file.to_string_lossy();
    let import = ["image", "import", IMAGE, "--file", &file, "--format", "raw", "--node", host];
    world.vpsctl().run(&import).map(drop)
}

pub(crate) fn delete_image(world: &World) -> Result<()> {
    if world.vpsctl().call(&["image", "show", IMAGE])?.code == 0 {
        world.vpsctl().run(&["image", "delete", IMAGE, "--yes"])?;
    }
    Ok(())
}

impl MarkedDisk {
    /// Creates `web1` with a disk of 64 MiB in each of the pools.
    pub(crate) fn boot(world: &World, pools: &[&str], host: &str) -> Result<Self> {
        let (lab, vpsctl) = (world.lab().clone(), world.vpsctl());
        lab.hosts()?.iter().try_for_each(|host| tools::install(&lab.ssh(host)?))?;
        import_image(world, host)?;
        let disks: Vec<_> = pools
            .iter()
            .map(|pool| format!("--disk=image={IMAGE},size=64MiB,pool={pool}"))
            .collect();
        let disks: Vec<_> = disks.iter().map(String::as_str).collect();
        world.succeeds(&guest().create_with(&vpsctl, Some(host), &disks)?)?;
        Ok(Self { lab, guest: guest() })
    }

    /// Waits until the guest is up, and runs a script in it.
    pub(crate) fn shell(&self, script: &str) -> Result<String> {
        self.lab.netns().run(|| {
            wait_for("the guest's boot", TIMEOUT, || Ok(self.guest.boot_id().ok()))?;
            tools::shell(self.guest.address(), script)
        })
    }

    pub(crate) fn mark(&self, disk: &str, mark: &str) -> Result<()> {
        self.shell(&format!("echo {mark} | dd of=/dev/{disk} seek={MARK_SECTOR} conv=sync,fsync"))
            .map(drop)
    }

    /// Asserts that a disk has this mark, and the image's data around it.
    pub(crate) fn expect(&self, disk: &str, mark: &str) -> Result<()> {
        let sectors = SAMPLE_SECTORS.map(|sector| sector.to_string()).join(" ");
        let found = self.shell(&format!(
            "until [ -e /dev/{disk} ]; do sleep 1; done; for n in {MARK_SECTOR} {sectors}; do \
             dd if=/dev/{disk} skip=$n count=1 2>/dev/null | head -n 1; done"
        ))?;
        let samples = SAMPLE_SECTORS.map(|sector| format!("{sector:07}\n")).concat();
        ensure!(
            found == format!("{mark}\n{samples}"),
            "{disk} should be marked {mark:?}, and has {found:?}"
        );
        Ok(())
    }
}
