//! Fuzzes a manifest that a node has sealed with the domain's key. Restoring from it yields blocks
//! within the disk, or an error.

use std::fs;

use drover_fuzz::{Script, actions};

use super::fixture::*;
use crate::*;

#[test]
fn fuzz_backup_manifest() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let fixture = runtime.block_on(Fixture::new());
    let domain = &fixture.domain;
    let mut disk = Disk::empty(1, MIB + 4096);
    (0..2).for_each(|block| disk.touch(block));
    let id = runtime.block_on(disk.back_up(domain, None)).id;
    let name = domain.object(domain::MANIFESTS, id);
    let restore = async |input: &[u8]| {
        let mut sections: [Vec<u8>; 3] = Default::default();
        actions(input).for_each(|part| sections[usize::from(part.kind % 3)].extend(part.data));
        let sealed = manifest::seal(sections, &domain.key, &name);
        fs::write(fixture.dir.path().join(&name), sealed.concat()).unwrap();
        let mut blocks = domain.restore(id, DISK, &Control::default()).await?;
        while let Some(block) = blocks.next().await? {
            assert!(block.offset + block.data.len() as u64 <= blocks.size());
        }
        Ok::<_, Error>(())
    };
    let sections = runtime.block_on(domain.load(id)).unwrap().encode();
    let seed =
        (0..).zip(sections).fold(Script::default(), |all, (kind, part)| all.with(kind, 0, &part));
    runtime.block_on(restore(&seed.0)).unwrap();
    drover_fuzz::run("backup_manifest", [seed.0], |input| drop(runtime.block_on(restore(input))));
}
