//! Restores a backup's disks into a stopped domain. Each disk is uploaded as a temporary image, and
//! the domain's disk is then reinstalled from that image.
//!
//! All images are imported, and compared with the digests of the backup, before the first disk is
//! changed. Each disk has its old content or its new one, never a mixture.

use std::{cell::RefCell, sync::Arc, time::Duration};

use drover_proto::v1::{
    DeleteImageRequest, Domain, ImageFormat, ImportImageSpec, ReinstallDomainRequest,
    domain_service_client::DomainServiceClient, image_service_client::ImageServiceClient,
};
use parking_lot::Mutex;
use tonic::Code;

use super::{Context, blocking, settings::SystemChanges};
use crate::{
    backup::{
        BLOCK_BYTES, Blocks, Digest, Directory, ImageDigester, Manifest,
        specification::backed_up_disks,
    },
    commands::{
        call,
        files::CHUNK_BYTES,
        import::{Source, upload},
        request_id,
    },
    error::Error,
    out::human::short,
    wait,
};

/// The time allowed for deleting the temporary images; longer than a leader election.
const CLEAN_UP_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
struct State {
    /// Indexes of the restored disks.
    done: Vec<usize>,
    /// The reinstall in progress: disk index, operation and source image.
    under_way: Option<(usize, String, String)>,
}

/// Restores one backup into a domain's disks.
pub(super) struct DiskRestore<'a> {
    context: &'a Context,
    domain: &'a Domain,
    /// Applied with the first disk.
    changes: SystemChanges,
    /// Temporary images whose import has started.
    images: RefCell<Vec<String>>,
    state: RefCell<State>,
}

impl<'a> DiskRestore<'a> {
    pub(super) fn new(context: &'a Context, domain: &'a Domain, changes: SystemChanges) -> Self {
        Self { context, domain, changes, images: RefCell::default(), state: RefCell::default() }
    }

    /// Restores the disks with these indexes.
    pub(super) async fn run(
        &self,
        directory: &Directory,
        manifest: &Manifest,
        places: &[usize],
    ) -> Result<(), Error> {
        let mut made = Vec::new();
        for place in places {
            made.push((*place, self.image(directory, manifest, *place).await?));
        }
        for (place, image) in made {
            self.reinstall(place, image).await?;
        }
        Ok(())
    }

    /// Uploads a disk's blocks as an image to the target disk's node and pool.
    async fn image(
        &self,
        directory: &Directory,
        manifest: &Manifest,
        place: usize,
    ) -> Result<String, Error> {
        let disk = &manifest.disks[place];
        let target = backed_up_disks(self.domain).nth(place).map(|(_, disk)| disk);
        let bytes = match target {
            // The UEFI variable store cannot be resized, and the firmware ignores the pool's
            // padding.
            Some(target) if target.uefi_variables && target.size_bytes > 0 => {
                disk.size_bytes.min(target.size_bytes)
            }
            _ => disk.size_bytes,
        };
        let mut blocks = disk.blocks();
        blocks.truncate(bytes.div_ceil(BLOCK_BYTES as u64) as usize);
        let assembled = Arc::new(DiskSource::new(&directory.blocks, blocks, bytes, place));
        let expected = {
            let assembled = assembled.clone();
            blocking(move || assembled.digest()).await?
        };
        let name = format!("images/restore-{}", uuid::Uuid::new_v4().simple());
        let mut spec = ImportImageSpec {
            name: name.clone(),
            node: self.domain.node.clone(),
            pool: target.map(|disk| disk.pool.clone()).unwrap_or_default(),
            file_bytes: bytes,
            request_id: request_id(),
            ..ImportImageSpec::default()
        };
        spec.set_format(ImageFormat::Raw);
        // Record the image before the call, because the response may be lost.
        self.images.borrow_mut().push(name.clone());
        let title = format!("disk {place} of {}", manifest.name);
        let image =
            upload(self.context, &spec, Some(assembled), title).await.inspect_err(|error| {
                if error.is_forbidden() {
                    self.images.borrow_mut().pop();
                }
            })?;
        if (image.digest.as_str(), image.size_bytes) == (expected.as_str(), bytes) {
            return Ok(name);
        }
        Err(Error::Local(format!(
            "disk {place}: the upload is corrupt: the image has {} bytes and digest {}, \
             expected {} bytes and digest {expected}",
            image.size_bytes, image.digest, bytes
        )))
    }

    async fn reinstall(&self, place: usize, image: String) -> Result<(), Error> {
        let disk = backed_up_disks(self.domain).nth(place).map_or(u32::MAX, |(index, _)| index);
        let SystemChanges { system, seed } =
            if disk == 0 { self.changes.clone() } else { SystemChanges::default() };
        let request = ReinstallDomainRequest {
            name: self.domain.name.clone(),
            request_id: request_id(),
            disk,
            image: image.clone(),
            // The image is temporary, so it must not be recorded as the disk's origin.
            keep_image: true,
            system,
            clear_ssh_keys: seed.is_some(),
            cloud_init: seed,
            ..ReinstallDomainRequest::default()
        };
        let under_way = |operation: &str| Some((place, operation.to_owned(), image.clone()));
        self.state.borrow_mut().under_way = under_way("");
        let operation = match call!(self.context, DomainServiceClient::reinstall_domain, request) {
            Ok(operation) => operation,
            Err(error) => {
                // A rejected request started nothing, but one with a lost response may have.
                if matches!(error, Error::Refused(_)) {
                    self.state.borrow_mut().under_way = None;
                }
                return Err(error);
            }
        };
        self.state.borrow_mut().under_way = under_way(&operation.name);
        let operation = wait::finished(&self.context.cluster, operation).await?;
        self.state.borrow_mut().under_way = None;
        wait::succeeded(operation)?;
        self.state.borrow_mut().done.push(place);
        Ok(())
    }

    /// Reports a partial restore, which leaves the disks inconsistent with each other.
    pub(super) fn report_partial_restore(&self, places: &[usize]) {
        let state = self.state.borrow();
        let id = short(&self.domain.name);
        if let Some((place, operation, image)) = &state.under_way {
            let (operation, image) = (short(operation), short(image));
            eprintln!(
                "the restore of disk {place} of {id} may still be in progress, so image {image} \
             was kept"
            );
            eprintln!("hint: vpsctl operation wait {operation}; vpsctl image delete {image} --yes");
        }
        if !state.done.is_empty() {
            let rest: Vec<_> = places.iter().copied().filter(|p| !state.done.contains(p)).collect();
            eprintln!(
                "{} of {id} {} been restored, but not {}: repeat the restore before starting \
                 the domain",
                named(&state.done),
                has(&state.done),
                named(&rest)
            );
        }
    }

    /// Clears the state after the domain is deleted, so that no image is kept.
    pub(super) fn abandon(&self) {
        self.state.take();
    }

    /// Deletes the temporary images, except one still needed by an operation in progress.
    pub(super) async fn delete_images(&self) -> Result<(), Error> {
        let needed = self.state.borrow().under_way.as_ref().map(|(_, _, image)| image.clone());
        let context =
            Context { cluster: self.context.cluster.for_clean_up(CLEAN_UP_TIME_MAX), json: false };
        let mut left = Ok(());
        for name in self.images.take().into_iter().filter(|name| Some(name) != needed.as_ref()) {
            let request = DeleteImageRequest {
                name: name.clone(),
                etag: String::new(),
                request_id: request_id(),
            };
            match call!(context, ImageServiceClient::delete_image, request) {
                Ok(_) => {}
                Err(Error::Refused(status)) if status.code() == Code::NotFound => {}
                Err(error) => {
                    let id = short(&name);
                    left = Err(Error::Local(format!(
                        "image {id} could not be deleted: {error}\n\
                         hint: vpsctl image delete {id} --yes"
                    )));
                }
            }
        }
        left
    }
}

/// Formats disk indexes, as in `disk 0` or `disks 0 and 1`.
pub(super) fn named(places: &[usize]) -> String {
    let numbers: Vec<_> = places.iter().map(usize::to_string).collect();
    match numbers.as_slice() {
        [one] => format!("disk {one}"),
        [first @ .., last] => format!("disks {} and {last}", first.join(", ")),
        [] => "no disk".to_owned(),
    }
}

/// The verb form that agrees with [`named`].
pub(super) fn has(places: &[usize]) -> &'static str {
    if places.len() == 1 { "has" } else { "have" }
}

/// A backed-up disk, reassembled from its blocks as a raw image.
struct DiskSource {
    blocks: Blocks,
    digests: Vec<Option<Digest>>,
    bytes: u64,
    place: usize,
    /// Caches the last block read, because each block spans two chunks.
    last: Mutex<Option<(usize, Vec<u8>)>>,
}

impl DiskSource {
    fn new(blocks: &Blocks, digests: Vec<Option<Digest>>, bytes: u64, place: usize) -> Self {
        Self { blocks: blocks.clone(), digests, bytes, place, last: Mutex::default() }
    }

    fn block(&self, index: usize, digest: &Digest) -> Result<Vec<u8>, Error> {
        self.blocks.get(digest).map_err(|e| {
            let path = self.blocks.path(digest);
            Error::Local(format!(
                "disk {}: block {index}, \"{}\", {e}: nothing was changed",
                self.place,
                path.display()
            ))
        })
    }

    /// The digest that the API should report for the uploaded image.
    fn digest(&self) -> Result<String, Error> {
        let zeros = vec![0; BLOCK_BYTES];
        let zero = Digest::of(&zeros);
        let rest = (self.bytes % BLOCK_BYTES as u64) as usize;
        let mut list = ImageDigester::new(self.bytes);
        for (index, digest) in self.digests.iter().enumerate() {
            let is_short = rest > 0 && index + 1 == self.digests.len();
            let digest = match digest {
                Some(digest) if is_short => Digest::of(&self.block(index, digest)?[..rest]),
                None if is_short => Digest::of(&zeros[..rest]),
                Some(digest) => *digest,
                None => zero,
            };
            list.block(&digest);
        }
        Ok(list.finish())
    }
}

impl Source for DiskSource {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn chunk(&self, offset: u64) -> Result<Vec<u8>, Error> {
        let index = (offset / BLOCK_BYTES as u64) as usize;
        let within = (offset % BLOCK_BYTES as u64) as usize;
        let length =
            (self.bytes - offset).min(CHUNK_BYTES.min(BLOCK_BYTES - within) as u64) as usize;
        let Some(digest) = self.digests.get(index).copied().flatten() else {
            return Ok(vec![0; length]);
        };
        let mut last = self.last.lock();
        let data = match last.take().filter(|(stored, _)| *stored == index) {
            Some((_, data)) => data,
            None => self.block(index, &digest)?,
        };
        let chunk = data[within..within + length].to_vec();
        *last = Some((index, data));
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stream matches the disk and the image digest, including zeros and a partial last block.
    #[test]
    fn a_disk_is_reassembled() {
        let folder = tempfile::tempdir().unwrap();
        let directory = Directory::make(&folder.path().join("b")).unwrap();
        let data: Vec<u8> = (0..BLOCK_BYTES).map(|n| (n % 251) as u8).collect();
        let mut tail = vec![9; 512];
        tail.resize(BLOCK_BYTES, 0);
        let (first, last) = (Digest::of(&data), Digest::of(&tail));
        directory.blocks.put(&first, &data).unwrap();
        directory.blocks.put(&last, &tail).unwrap();
        let bytes = 3 * BLOCK_BYTES as u64 + 512;
        let digests = vec![Some(first), None, Some(first), Some(last)];
        let disk = DiskSource::new(&directory.blocks, digests, bytes, 0);
        let mut whole = Vec::new();
        while (whole.len() as u64) < bytes {
            whole.extend(disk.chunk(whole.len() as u64).unwrap());
        }
        assert!(whole == [&data[..], &vec![0; BLOCK_BYTES], &data, &[9; 512]].concat());
        // The algorithm from `storage/src/image/digest.rs`.
        let lines: String =
            whole.chunks(BLOCK_BYTES).map(|c| format!("{}\n", Digest::of(c))).collect();
        let expected = Digest::of(format!("drover-image-1 {bytes}\n{lines}").as_bytes());
        assert_eq!(disk.digest().unwrap(), expected.to_string());
    }

    #[test]
    fn disks_are_named() {
        assert_eq!(named(&[0]), "disk 0");
        assert_eq!(named(&[0, 1, 2]), "disks 0, 1 and 2");
    }
}
